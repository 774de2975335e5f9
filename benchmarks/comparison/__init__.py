"""What the comparisons that use third-party load tools share: options, rounds and the report."""
