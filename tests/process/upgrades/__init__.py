"""Tests with the members and the data of earlier versions."""
