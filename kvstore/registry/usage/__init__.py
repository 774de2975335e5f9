"""Quotas and usage by namespace and user, as operators see them. Start with `reports`."""
