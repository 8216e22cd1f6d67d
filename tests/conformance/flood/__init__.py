"""Attacks on the ports of a node, and what another caller notices of them."""
