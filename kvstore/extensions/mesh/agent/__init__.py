"""The part of the agents that runs Envoy: sidecars, gateways and transparent proxying."""
