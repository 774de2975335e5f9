"""Fork servers that start commands without the time for their imports."""
