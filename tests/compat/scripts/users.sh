# Users, roles and permissions, and their enforcement.
. "$LIB"
t user add al:pw
t user add al:pw
t user add :pw
t user add
ti 'word\n' user add bo --interactive=false
t user add ann --no-password
t user add cy --new-user-password pw
t user list
t user get al
t user get missing
t role add r
t role add r
t role add
t role list
t role get r
t role get none
t role grant-permission r rw k
t role grant-permission r read
t role grant-permission r read k
t role grant-permission r READWRITE a c
t role grant-permission r write p/ --prefix
t role grant-permission r read o --from-key
t role grant-permission r read o x --from-key
t role grant-permission r read o x --prefix
t role grant-permission r read o --prefix --from-key
t role grant-permission none read b
for form in simple json; do
  t role get r -w $form
  t role list -w $form
  t user list -w $form
done
t role revoke-permission r
t role revoke-permission r k
t role revoke-permission r k
t role revoke-permission r o --from-key
t role grant-permission r read q/ --prefix -w json
t role revoke-permission r q/ --prefix
t role revoke-permission r a c -w json
t role grant-permission r readwrite a c
t user grant-role al
t user grant-role al none
t user grant-role missing r
t user grant-role al r
t user grant-role bo r -w json
t user get al
t user get al --detail
t user get al -w json
t user revoke-role bo none
t user revoke-role bo r
t user revoke-role bo r
t user delete bo
t user delete bo
t role add gone
t role delete gone
t role delete gone
ti 'new\n' user passwd cy --interactive=false
ti 'new\n' user passwd missing --interactive=false
t auth enable x
t auth enable
t user add root:pw
t auth enable
t get a
t --user root:wrong get a
t --user root:pw put a 1
t --user root --password pw put z 1
t --user root:pw --password pw get a
t --user al:pw get a
t --user al:pw get z
t --user al:pw put a 2
t --user al:pw put z 2
t --user al:pw user get al
t --user al:pw user list
t --user al:pw role get r
t --user cy:new get a
t --user cy:pw get a
t --user ann:x get a
ETCDCTL_USER=al:pw t get a
t --user root:pw user delete root
t --user root:pw role delete root
t --user root:pw user revoke-role root root
t --user root:pw user get root
t --user root:pw auth disable
t --user missing:x get z
