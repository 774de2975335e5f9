"""Tests of the protos and the example gRPC clients in other languages."""
