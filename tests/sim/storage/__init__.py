"""The virtual disk and store, their faults, and the crash sweep."""
