"""Fuzz targets for the extensions."""
