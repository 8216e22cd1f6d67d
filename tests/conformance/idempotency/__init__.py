"""Every mutating call with a request id takes effect once."""
