"""The file formats of `kvstore config`. Reading an export gives exactly the exported values.

All of them map *names*, which are keys without their prefix, to values. Invalid input raises
`DocumentError`, whose message names the file and the line.
"""
