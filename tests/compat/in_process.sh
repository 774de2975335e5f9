# A replacement for scripts/lib.sh that runs short commands in the test's process, because starting
# a process takes most of their time. Standard input is a socket to `test_cli_like_etcdctl.serve`.
. "${LIB%/*}/scripts/lib.sh"
exec 7<&0 </dev/null

ctl() {
  local input code
  case $1 in
  watch | lock | elect) # these start other processes, or end on a signal
    spawn "$@"
    return
    ;;
  esac
  IFS= read -r -d '' input
  printf '%s\0' "$input" --endpoints="$ENDPOINT" "$@" >../request
  echo >&7
  read -r code <&7
  cat ../output
  return "$code"
}
