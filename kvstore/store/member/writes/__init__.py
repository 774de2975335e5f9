"""The path of a write on a member: admission, proposal and response."""
