"""Prints the IPv4 addresses that a resolver returns for a name. Arguments: resolver, port, name."""

import socket
import struct
import sys

resolver, port, name = sys.argv[1:]
question = b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0\0\1\0\1"
with socket.socket(type=socket.SOCK_DGRAM) as client:
    client.settimeout(5)
    client.sendto(struct.pack("!6H", 1, 0x100, 1, 0, 0, 0) + question, (resolver, int(port)))
    response = client.recv(512)
# Each answer has 16 bytes, because its name points to the question.
answers = response[12 + len(question) :]
for index in range(struct.unpack_from("!H", response, 6)[0]):
    print(socket.inet_ntoa(answers[16 * index + 12 : 16 * index + 16]))
