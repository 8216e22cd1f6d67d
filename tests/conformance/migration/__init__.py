"""Migration of running workflows from Temporal to Everlog."""
