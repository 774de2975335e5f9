"""Tests with Docker, Kubernetes, Helm, load balancers and Prometheus' alerts."""
