"""`kvstore doctor`: `collection` gathers `observations`, and pure `checks` evaluate them."""
