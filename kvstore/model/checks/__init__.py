"""Active health checks.

`spec` defines checks, `tally` applies thresholds to their results, `reach` restricts their targets,
`probes` runs a check once, and `scheduler` runs checks periodically.
"""
