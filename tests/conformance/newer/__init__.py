"""The newest API, where a comparison with the pinned Temporal server is impossible."""
