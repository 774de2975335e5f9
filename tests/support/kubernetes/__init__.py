"""Real and fake Kubernetes API servers, and Helm."""
