"""Eureka-compatible REST API."""
