"""Registers Docker containers based on their labels, without changes to the images."""
