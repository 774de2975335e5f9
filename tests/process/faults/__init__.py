"""Tests of real members with crashes, failing disks, corrupt files and bad links."""
