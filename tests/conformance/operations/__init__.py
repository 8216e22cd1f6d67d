"""Everlog nodes with the tools of an operator. A case gets a cluster of its own that is not started yet."""

import pathlib

ROOT = pathlib.Path(__file__).resolve().parents[3]
ALERTS = ROOT / "docs/alerts.yml"
