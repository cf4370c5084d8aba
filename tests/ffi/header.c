/* Compiles the header as C11, and checks the sizes of its structures. */
#include "plimsoll.h"

_Static_assert(sizeof(plimsoll_stamp) == 16, "stamp");
_Static_assert(sizeof(plimsoll_stream_stamp) == 24, "stream stamp");
_Static_assert(sizeof(plimsoll_completion) == 48, "completion");
_Static_assert(sizeof(plimsoll_role) == 24, "role");
_Static_assert(sizeof(plimsoll_record) == 72, "record");
_Static_assert(sizeof(plimsoll_event) == 80, "event");
_Static_assert(sizeof(plimsoll_replayed_record) == 40, "replayed record");
_Static_assert(sizeof(plimsoll_stream_options) == 56, "stream options");
_Static_assert(sizeof(plimsoll_safe_record) == 40, "safe record");
_Static_assert(sizeof(plimsoll_engine) == 72, "engine");
_Static_assert(sizeof(plimsoll_takeover_options) == 40, "takeover options");
_Static_assert(sizeof(plimsoll_safe_batch) == 24, "safe batch");
_Static_assert(sizeof(plimsoll_read_ticket) == 8, "read ticket");
_Static_assert(sizeof(plimsoll_bookmark) == 24, "bookmark");
_Static_assert(sizeof(plimsoll_part) == 16, "part");
_Static_assert(sizeof(plimsoll_status) == 4 && sizeof(plimsoll_acks) == 4, "enumerations");

int main(void) {
    plimsoll_stream_options options;
    if (plimsoll_stream_options_init(&options, sizeof options) != PLIMSOLL_OK) return 1;
    return plimsoll_status_text(PLIMSOLL_OK) == 0 || plimsoll_version() == 0;
}
