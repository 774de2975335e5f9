"""The agent, which registers and supervises applications and shuts them down gracefully."""
