"""Capacity benchmark: resource use and xDS propagation for 1,000 services on three members."""
