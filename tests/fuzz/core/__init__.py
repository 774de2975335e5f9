"""Fuzz targets for the core's ports, files and configuration."""
