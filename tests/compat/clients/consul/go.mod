module unchanged

go 1.27

require github.com/hashicorp/consul/api v1.35.0
