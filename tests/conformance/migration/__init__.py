"""Running workflows move from Temporal to Everlog."""
