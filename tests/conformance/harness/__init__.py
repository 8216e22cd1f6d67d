"""Code shared by all parts of the suite: environment, servers, comparison, reporting."""
