#!/usr/bin/env perl
# The service `payment`, version 1, in Perl. It listens on loopback, behind its sidecar.
use strict;
use warnings;
use IO::Socket::INET;

my $listener = IO::Socket::INET->new(
    LocalAddr => $ENV{HOST},
    LocalPort => $ENV{PORT},
    Listen    => 64,
    ReuseAddr => 1,
) or die "cannot listen on port $ENV{PORT}: $@\n";
$SIG{PIPE} = 'IGNORE';
while (my $caller = $listener->accept) {
    while (defined(my $line = <$caller>)) { last if $line eq "\r\n" }
    my $body = "paid by v1 (Perl)\n";
    my $length = length $body;
    print $caller "HTTP/1.1 200 OK\r\nContent-Length: $length\r\nConnection: close\r\n\r\n$body";
    close $caller;
}
