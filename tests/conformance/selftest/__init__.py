"""Tests of the harness itself: it must fail for a wrong server."""
