"""Attacks on the ports of a node, and their effect on another caller."""
