"""Real and fake third-party servers: Docker, HAProxy, Prometheus, S3 and trace collectors."""
