"""Differential testing with raw gRPC calls: the transcripts of the server under test must equal Temporal's."""
