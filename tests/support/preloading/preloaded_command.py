"""`kvstore` for shell scripts in tests: `python preloaded_command.py SOCKET OWNER ARGUMENT…`.

Starts the command through the preloader, forwards signals, and exits with the command's status. It
avoids `json`, `signal` and `socket`, whose import takes twice as long as Python's startup.
"""

import _signal
import _socket
import os
import sys
from _json import encode_basestring_ascii as quoted

REPLY_BYTES = 10

connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
connection.connect(sys.argv[1])
variables = ",".join(f"{quoted(name)}:{quoted(text)}" for name, text in os.environ.items())
message = (
    f'{{"arguments":[{",".join(map(quoted, sys.argv[3:]))}],"environment":{{{variables}}},'
    f'"directory":{quoted(os.getcwd())},"session":false,"owner":{sys.argv[2]}}}\n'
).encode()
streams = b"".join(number.to_bytes(4, sys.byteorder) for number in (0, 1, 2))
ancillary = [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)]
sent = connection.sendmsg([message], ancillary)
if sent < len(message):  # after a full send, the preloader may have closed
    connection.sendall(message[sent:])
pid = int(connection.recv(REPLY_BYTES))
for number in (_signal.SIGTERM, _signal.SIGINT, _signal.SIGHUP):
    _signal.signal(number, lambda number, _frame: os.kill(pid, number))
code = int(connection.recv(REPLY_BYTES))
if code < 0:
    _signal.signal(-code, _signal.SIG_DFL)
    os.kill(os.getpid(), -code)
sys.exit(code)
