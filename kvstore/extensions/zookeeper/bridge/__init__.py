"""The registry bridge, which synchronizes discovery nodes and instances in both directions."""
