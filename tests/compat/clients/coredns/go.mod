module names

go 1.27

require github.com/coredns/coredns v1.15.0
