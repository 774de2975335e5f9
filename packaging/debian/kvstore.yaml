# Configuration of this member. The keys are the flags of `kvstore serve` without the leading dashes; see `kvstore serve
# --help`. The defaults run a single-member cluster on loopback. For a three-member cluster, set each member's name and
# addresses before its first start:
#
#   name: n1
#   listen-client-urls: http://10.0.0.1:2379,http://127.0.0.1:2379
#   advertise-client-urls: http://10.0.0.1:2379
#   listen-peer-urls: http://10.0.0.1:2380
#   initial-advertise-peer-urls: http://10.0.0.1:2380
#   initial-cluster: n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
#   initial-cluster-token: production
#
# Authentication requires peer TLS between hosts. Generate the files with `kvstore cert init`, use https:// in the peer
# URLs, and set peer-cert-file, peer-key-file and peer-trusted-ca-file.

data-dir: /var/lib/kvstore/data
