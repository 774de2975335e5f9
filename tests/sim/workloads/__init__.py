"""The simulated clients, users and operator."""
