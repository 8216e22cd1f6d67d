"""Running workflows move from the real server to ours."""
