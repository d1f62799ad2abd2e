"""Delays the packets that an iptables NFQUEUE rule diverts in the current network namespace.

usage: slow_link.py MILLISECONDS

The script prints one line when it is ready, and exits when its standard input closes. It uses
NFQUEUE because more kernels support that than netem. The message and attribute numbers are defined
in linux/netfilter/nfnetlink_queue.h.
"""

import select
import socket
import struct
import sys
import time
from collections import deque

NETLINK_NETFILTER = 12
# NFNL_SUBSYS_QUEUE, in the high byte of a message type.
QUEUE_SUBSYSTEM = 3 << 8
MSG_PACKET, MSG_VERDICT, MSG_CONFIG, MSG_VERDICT_BATCH = (QUEUE_SUBSYSTEM | number for number in range(4))
NLMSG_ERROR = 2
NLM_F_REQUEST = 1
# With this socket option, a full receive buffer drops packets without raising an error.
SOL_NETLINK, NETLINK_NO_ENOBUFS = 270, 5
NETLINK_HEADER = struct.Struct("=IHHII")
# struct nfgenmsg: the address family, the version and the queue number, all 0.
QUEUE_HEADER = bytes(4)
CONFIG_BIND = (1, struct.pack("!BxH", 1, 0))
# Copy only each packet's metadata to user space, not its payload.
CONFIG_COPY_METADATA = (2, struct.pack("!IB", 0, 1))
CONFIG_MAX_QUEUE_LENGTH = (3, struct.pack("!I", 100_000))
NF_ACCEPT = 1


def encode_attribute(kind, value):
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def encode_message(kind, *attributes):
    body = QUEUE_HEADER + b"".join(encode_attribute(*attribute) for attribute in attributes)
    return NETLINK_HEADER.pack(NETLINK_HEADER.size + len(body), kind, NLM_F_REQUEST, 0, 0) + body


def packet_ids(received):
    """Yields each packet's ID, which is at the start of its message's first attribute."""
    while received:
        length, kind, *_ = NETLINK_HEADER.unpack_from(received)
        if kind == NLMSG_ERROR:
            sys.exit(f"the kernel rejected a message: {struct.unpack_from('=i', received, NETLINK_HEADER.size)[0]}")
        if kind == MSG_PACKET:
            yield struct.unpack_from("!I", received, NETLINK_HEADER.size + len(QUEUE_HEADER) + 4)[0]
        received = received[(length + 3) & ~3 :]


def delay_packets(seconds):
    queue = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    queue.setsockopt(SOL_NETLINK, NETLINK_NO_ENOBUFS, 1)
    queue.bind((0, 0))
    for setting in (CONFIG_BIND, CONFIG_COPY_METADATA, CONFIG_MAX_QUEUE_LENGTH):
        queue.send(encode_message(MSG_CONFIG, setting))
    print("ready", flush=True)
    pending = deque()
    while True:
        timeout = max(pending[0][0] - time.monotonic(), 0) if pending else None
        readable, _, _ = select.select([queue, sys.stdin], [], [], timeout)
        if sys.stdin in readable:
            return
        if queue in readable:
            due = time.monotonic() + seconds
            pending.extend((due, packet_id) for packet_id in packet_ids(queue.recv(1 << 16)))
        last_due_id = None
        while pending and pending[0][0] <= time.monotonic():
            _, last_due_id = pending.popleft()
        if last_due_id is not None:
            # A batch verdict applies to all packets up to and including this ID.
            queue.send(encode_message(MSG_VERDICT_BATCH, (2, struct.pack("!II", NF_ACCEPT, last_due_id))))


if __name__ == "__main__":
    delay_packets(int(sys.argv[1]) / 1000)
