"""The scripts, one module per area. Each is a sequence of calls; its docstring states the rule that it checks."""
