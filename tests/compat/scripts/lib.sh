# Sourced by every script. `t ARGS…` runs etcdctl and prints the command, its stdout and stderr,
# and its exit code. The test sets ENDPOINT, ETCDCTL and SCRATCH.
export ETCDCTL_API=3
cd "$SCRATCH"

spawn() { timeout "${LIMIT_S:-20}" "$ETCDCTL" --endpoints="$ENDPOINT" "$@" 2>&1; }
ctl() { spawn "$@"; }

t() {
  printf '$ etcdctl %s\n' "$*"
  ctl "$@"
  printf '[exit %s]\n' "$?"
}

# ti INPUT ARGS…: like `t`, but passes INPUT on stdin.
ti() {
  local input=$1
  shift
  printf '$ etcdctl %s  <<< %q\n' "$*" "$input"
  printf '%b' "$input" | ctl "$@"
  printf '[exit %s]\n' "$?"
}

# bg FILE ARGS…: starts a long-running command; its PID is in $!.
bg() {
  : >"$1"
  local out=$1
  shift
  printf '$ etcdctl %s &\n' "$*"
  "$ETCDCTL" --endpoints="$ENDPOINT" "$@" >"$out" 2>&1 &
}

# watchers: prints the number of watchers from the server's metrics.
watchers() {
  exec 3<>"/dev/tcp/${ENDPOINT%:*}/${ENDPOINT#*:}"
  printf 'GET /metrics HTTP/1.0\r\nHost: %s\r\n\r\n' "$ENDPOINT" >&3
  sed -n 's/^etcd_debugging_mvcc_watcher_total \([0-9]*\).*/\1/p' <&3
  exec 3>&-
}

# wait_watchers N: waits up to a minute until there are N watchers.
wait_watchers() {
  local i
  for i in $(seq 600); do
    [ "$(watchers)" = "$1" ] && return
    sleep 0.1
  done
  echo "expected $1 watchers, found $(watchers):"
}

# wait_lines FILE N: waits up to a minute until FILE has N lines.
wait_lines() {
  local i
  for i in $(seq 600); do
    [ "$(wc -l <"$1")" -ge "$2" ] && return
    sleep 0.1
  done
  echo "only $(wc -l <"$1") of $2 lines received:"
}

# wait_keys PREFIX N: waits up to a minute until there are N keys.
wait_keys() {
  local i
  for i in $(seq 600); do
    [ "$(ctl get "$1" --prefix --keys-only | grep -c .)" -ge "$2" ] && return
    sleep 0.1
  done
}
