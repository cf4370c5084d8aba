/// Counters of a [`super::DatagramLink`] since its creation, over all peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct DatagramCounters {
    pub frames_in: u64,
    pub bytes_in: u64,
    pub frames_out: u64,
    pub bytes_out: u64,
    /// Sends rejected as `Full`.
    pub full: u64,
    /// Hellos rejected, by this node or by its peers.
    pub rejected: u64,
    /// Sessions established with a peer after the first one.
    pub reconnects: u64,
    /// Sessions ended because the peer was silent or granted no credits.
    pub timeouts: u64,

    /// Datagrams received, including dropped ones.
    pub datagrams_in: u64,
    pub datagrams_out: u64,
    /// Datagrams not received although later ones were: lost, or still on their way.
    pub lost: u64,
    pub reordered: u64,
    /// Datagrams dropped as duplicates, or because their number is too old to tell.
    pub duplicated: u64,
    /// Datagrams dropped because their number exceeds the credits.
    pub beyond_window: u64,
    /// Datagrams dropped as malformed, or because their frame has a wrong length or checksum.
    pub malformed: u64,
    pub unknown_session: u64,
    /// Hellos, welcomes and rejections dropped because they were not expected.
    pub unexpected: u64,
    /// Datagrams that got no reply because of a rate limit.
    pub unanswered: u64,
    /// Hellos in the name of a live peer that got no reply because of a rate limit.
    pub hellos_unanswered: u64,

    pub fragments_in: u64,
    /// Fragments dropped because they were received before, or because their frame is finished.
    pub fragments_duplicated: u64,
    pub fragments_conflicting: u64,
    pub fragments_crowded: u64,
    pub frames_abandoned: u64,
    pub nacks_sent: u64,
    /// Nacks not sent because too many earlier ones brought nothing.
    pub nacks_withheld: u64,
    /// Fragments retransmitted after a nack.
    pub retransmitted: u64,
    /// Nacks received for frames that were no longer kept.
    pub nacks_missed: u64,
    /// Bytes of long frames that were kept in the log's memory, without a copy.
    pub held_bytes: u64,
    /// Held bytes that were copied later, because the log released their memory while a peer might still need them.
    pub spilled_bytes: u64,
    /// Requests for credits, sent because none had arrived.
    pub credit_requests: u64,
    /// Short frames and last fragments that were sent again at a peer's request.
    pub repeated: u64,
    /// Probes sent because a peer had not confirmed the last frame or fragment.
    pub tail_probes: u64,
}
