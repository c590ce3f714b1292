"""Programs for `python -c`: a TCP upload, whose arguments are an address and a duration, and its receiver."""

FLOOD = """
import socket, sys, time
with socket.create_connection((sys.argv[1], 9)) as connection:
    end = time.monotonic() + float(sys.argv[2])
    while time.monotonic() < end:
        connection.sendall(bytes(65536))
"""
DRAIN = """
import socket
with socket.create_server(("0.0.0.0", 9)) as listener:
    print("listening", flush=True)
    while True:
        connection, _ = listener.accept()
        while connection.recv(1 << 20):
            pass
"""
