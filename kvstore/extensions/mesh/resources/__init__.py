"""The types of Istio's and Kubernetes' resources, with their fields. Start with `model`."""
