"""Copies the instances of another registry, and keeps them up to date while programs move over."""
