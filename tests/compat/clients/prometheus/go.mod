module discovery

go 1.27

require github.com/prometheus/prometheus v0.317.0
