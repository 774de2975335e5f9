"""The virtual networks between members, and between clients and members."""
