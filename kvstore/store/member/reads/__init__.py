"""The path of a read on a member: confirming that its state is current, then executing it."""
