"""The largest legal value of every field of every method, from a tenant with a quota and without a credential."""
