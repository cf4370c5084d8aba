//! A node's messages in Mako's words: a shard is a partition, and node 1 is locale 0.

/// Translates the log lines of this process from now on.
pub(crate) fn translate_log(partitions: u32) {
    crate::logging::translate_log(Box::new(move |line| translate(line, partitions)));
}

/// Translates a message of a node with this number of partitions. The shard after them has the preferred leader.
pub(crate) fn translate(message: &str, partitions: u32) -> String {
    let mut translated = Vec::new();
    let mut words = message.split(' ').peekable();
    while let Some(word) = words.next() {
        let numbered = words.peek().and_then(|next| split_number(next));
        let replacement = match (word, numbered) {
            ("shard", Some((shard, rest))) if shard == partitions => format!("the log of preferred leaders{rest}"),
            ("shard" | "stream", Some((shard, rest))) => format!("partition {shard}{rest}"),
            ("node", Some((node @ 1.., rest))) => format!("locale {}{rest}", node - 1),
            _ => {
                translated.push(translate_word(word));
                continue;
            }
        };
        translated.push(replacement);
        words.next();
    }
    translated.join(" ")
}

/// Splits a word into its leading number and the rest.
fn split_number(word: &str) -> Option<(u32, &str)> {
    let (digits, rest) = word.split_at(word.find(|char: char| !char.is_ascii_digit()).unwrap_or(word.len()));
    Some((digits.parse().ok()?, rest))
}

fn translate_word(word: &str) -> String {
    let (bare, punctuation) = word.split_at(word.trim_end_matches([':', ';', ',', '.']).len());
    let bare = match bare {
        "shard" => "partition",
        "shards" => "partitions",
        "data_dir" => "PLIMSOLL_DATA_DIR",
        "log.capacity_mib" => "PLIMSOLL_LOG_MIB",
        "raft.election_timeout_ms" => "PLIMSOLL_ELECTION_TIMEOUT_MS",
        other => other,
    };
    format!("{bare}{punctuation}")
}

#[cfg(test)]
mod tests {
    use super::translate;

    #[test]
    fn shards_become_partitions_and_nodes_become_locales() {
        assert_eq!(translate("shard 1: node 1 leads term 2", 2), "partition 1: locale 0 leads term 2");
        assert_eq!(
            translate("shard 2: node 3 follows node 1", 2),
            "the log of preferred leaders: locale 2 follows locale 0"
        );
        assert_eq!(translate("its shards: set data_dir", 2), "its partitions: set PLIMSOLL_DATA_DIR");
    }

    #[test]
    fn paths_and_other_words_stay() {
        let message = "this node keeps  data/shard-0/p1 for node 0";
        assert_eq!(translate(message, 2), message);
    }
}
