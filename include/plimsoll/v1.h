/* Version 1 of the C API, with callbacks, on top of today's events. plimsoll.h includes this header if the program
 * defines PLIMSOLL_USE_VERSION as 1. New programs use the events.
 *
 * Each name of version 1 is a macro for a function or type here, so every file that shares a handle needs the same
 * PLIMSOLL_USE_VERSION. docs/streams.md lists the differences from the library of version 1.
 */

#ifndef PLIMSOLL_V1_H
#define PLIMSOLL_V1_H

#include <plimsoll.h>
#include <plimsoll/v1/mako.h>
#include <plimsoll/v1/replica.h>
#include <plimsoll/v1/requests.h>
#include <plimsoll/v1/stream.h>

// No stream has this role any more: a node reports roles to all of them.
#define PLIMSOLL_ROLE_UNTOLD ((plimsoll_role_kind)5)

#define plimsoll_completion plimsoll_v1_completion
#define plimsoll_entry plimsoll_record
#define plimsoll_replica plimsoll_v1_replica
#define plimsoll_stream plimsoll_v1_stream
#define plimsoll_waker plimsoll_v1_waker

#define plimsoll_abandon plimsoll_v1_abandon
#define plimsoll_advance plimsoll_v1_advance
#define plimsoll_completions plimsoll_v1_completions
#define plimsoll_cut_epoch plimsoll_v1_cut_epoch
#define plimsoll_end_of_epoch plimsoll_v1_end_of_epoch
#define plimsoll_end_of_stream plimsoll_v1_end_of_stream
#define plimsoll_follow plimsoll_v1_follow
#define plimsoll_mako_load plimsoll_v1_mako_load
#define plimsoll_mako_node_open plimsoll_v1_mako_node_open
#define plimsoll_mako_partitions plimsoll_v1_mako_partitions
#define plimsoll_next_entry plimsoll_v1_next_entry
#define plimsoll_next_serial plimsoll_v1_next_serial
#define plimsoll_on_apply plimsoll_v1_on_apply
#define plimsoll_on_completion plimsoll_v1_on_completion
#define plimsoll_on_epoch_closed plimsoll_v1_on_epoch_closed
#define plimsoll_on_role plimsoll_v1_on_role
#define plimsoll_on_watermark plimsoll_v1_on_watermark
#define plimsoll_outstanding plimsoll_v1_outstanding
#define plimsoll_poll plimsoll_v1_poll
#define plimsoll_publish plimsoll_v1_publish
#define plimsoll_read_index plimsoll_v1_read_index
#define plimsoll_register_stream plimsoll_v1_register_stream
#define plimsoll_replica_close plimsoll_v1_replica_close
#define plimsoll_replica_connect plimsoll_v1_replica_connect
#define plimsoll_replica_open plimsoll_v1_replica_open
#define plimsoll_replica_poll plimsoll_v1_replica_poll
#define plimsoll_replica_reattach plimsoll_v1_replica_reattach
#define plimsoll_replica_wait plimsoll_v1_replica_wait
#define plimsoll_replica_waker plimsoll_v1_replica_waker
#define plimsoll_replica_watermark plimsoll_v1_replica_watermark
#define plimsoll_reserve plimsoll_v1_reserve
#define plimsoll_status_text plimsoll_v1_status_text
#define plimsoll_stream_close plimsoll_v1_stream_close
#define plimsoll_stream_connect plimsoll_v1_stream_connect
#define plimsoll_stream_epoch_closed plimsoll_v1_stream_epoch_closed
#define plimsoll_stream_open plimsoll_v1_stream_open
#define plimsoll_stream_reattach plimsoll_v1_stream_reattach
#define plimsoll_stream_role plimsoll_v1_stream_role
#define plimsoll_stream_stands_at plimsoll_v1_stream_stands_at
#define plimsoll_stream_waker plimsoll_v1_stream_waker
#define plimsoll_stream_watermark plimsoll_v1_stream_watermark
#define plimsoll_submit plimsoll_v1_submit
#define plimsoll_transfer plimsoll_v1_transfer
#define plimsoll_wait plimsoll_v1_wait
#define plimsoll_wake plimsoll_v1_wake
#define plimsoll_waker_close plimsoll_v1_waker_close

#endif /* PLIMSOLL_V1_H */
