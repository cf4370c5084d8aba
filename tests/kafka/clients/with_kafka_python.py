"""Produces records, and consumes them with two consumers of a group in turn. Argument: the address of a broker."""

import sys
from itertools import islice

from kafka import KafkaConsumer, KafkaProducer

producer = KafkaProducer(bootstrap_servers=sys.argv[1], acks="all", compression_type="gzip")
sent = [producer.send("orders", b"%d" % number) for number in range(2000)]
assert [record.get().offset for record in sent] == list(range(2000))
producer.close()

for first in (0, 1000):
    consumer = KafkaConsumer("orders", bootstrap_servers=sys.argv[1], group_id="audit", auto_offset_reset="earliest")
    assert [int(record.value) for record in islice(consumer, 1000)] == list(range(first, first + 1000))
    consumer.close()
