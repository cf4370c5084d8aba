"""Prints the marks of the first IPv4 datagram for UDP port 7100 on an interface: sniff.py INTERFACE."""

import socket
import struct
import sys

ETH_P_ALL = 3
SOL_PACKET = 263
PACKET_AUXDATA = 8


def main(interface: str) -> None:
    sniffer = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    # The kernel removes the VLAN tag, and reports it beside the frame.
    sniffer.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
    sniffer.bind((interface, ETH_P_ALL))
    sniffer.settimeout(60)
    while True:
        frame, beside, _, _ = sniffer.recvmsg(2048, 64)
        if frame[12:14] == b"\x08\x00" and frame[23] == socket.IPPROTO_UDP and frame[36:38] == struct.pack(">H", 7100):
            (tag,) = struct.unpack_from("H", beside[0][2], 16)
            print(f"vlan={tag & 0xFFF} priority={tag >> 13} dscp={frame[15] >> 2}")
            return


if __name__ == "__main__":
    main(sys.argv[1])
