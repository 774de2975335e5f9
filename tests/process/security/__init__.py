"""Tests of TLS, logins, tokens and secrets on real members."""
