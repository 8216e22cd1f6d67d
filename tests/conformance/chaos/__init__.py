"""`everlog chaos`, with programs of the official SDKs."""
