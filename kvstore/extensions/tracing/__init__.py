"""Distributed tracing: OpenTelemetry spans for sampled client requests."""
