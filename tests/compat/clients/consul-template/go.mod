module templates

go 1.27

require github.com/hashicorp/consul-template v0.41.1
