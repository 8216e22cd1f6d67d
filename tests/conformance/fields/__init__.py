"""The table of all fields of the API, and the checks of its evidence."""
