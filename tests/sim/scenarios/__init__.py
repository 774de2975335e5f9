"""Scripted scenarios on a simulated cluster."""
