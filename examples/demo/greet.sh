#!/bin/sh
# The service `greeting` in shell: reads one request from stdin and writes the response to stdout.
# A shell cannot listen on a port, so inetd.pl runs this script for each connection.
end=$(printf '\r')
while IFS= read -r line && [ "$line" != "$end" ]; do :; done
body="hello from shell (process $$)"
printf 'HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n'
printf 'Content-Length: %d\r\nConnection: close\r\n\r\n%s\n' $((${#body} + 1)) "$body"
