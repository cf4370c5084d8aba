//! The settings of topics: which ones take effect, which ones do no harm, and which ones Plimsoll cannot keep.

use kafka_protocol::ResponseError;

use super::codec::batch::BATCH_BYTES_MAX;
use super::store::catalog::{ExplainedError, TopicSettings};
use super::{DEFAULT_RETENTION_MS, WEEK_MS};

pub(super) const RETENTION: &str = "retention.ms";
const BATCH_LIMIT: &str = "max.message.bytes";
const MIN_IN_SYNC: &str = "min.insync.replicas";

/// The retention that clients write as -1. Gateways of all releases take it for a time that never ends.
const FOR_EVER_MS: u64 = u64::MAX;

/// Longest value of a setting.
const VALUE_BYTES_MAX: usize = 64;

/// Sets a setting by name, or returns it to its default.
pub(super) type SettingChange = (String, Option<String>);

/// The values that a setting accepts.
#[derive(Clone, Copy)]
enum Accepted {
    /// One of these. The first one is the default.
    OneOf(&'static [&'static str]),
    /// Any number that is not negative. The setting tunes something that Plimsoll does not have.
    Number,
    /// A number from 0 to 1.
    Ratio,
}

const FLAG: Accepted = Accepted::OneOf(&["false", "true"]);

/// The settings that never change what a client gets.
const HARMLESS: &[(&str, Accepted)] = &[
    ("cleanup.policy", Accepted::OneOf(&["delete"])),
    ("compression.type", Accepted::OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"])),
    ("delete.retention.ms", Accepted::Number),
    ("file.delete.delay.ms", Accepted::Number),
    ("flush.messages", Accepted::Number),
    ("flush.ms", Accepted::Number),
    ("index.interval.bytes", Accepted::Number),
    ("max.compaction.lag.ms", Accepted::Number),
    ("message.downconversion.enable", FLAG),
    ("message.timestamp.type", Accepted::OneOf(&["CreateTime"])),
    ("min.cleanable.dirty.ratio", Accepted::Ratio),
    ("min.compaction.lag.ms", Accepted::Number),
    ("preallocate", FLAG),
    ("remote.storage.enable", Accepted::OneOf(&["false"])),
    ("retention.bytes", Accepted::OneOf(&["-1"])),
    ("segment.bytes", Accepted::Number),
    ("segment.index.bytes", Accepted::Number),
    ("segment.jitter.ms", Accepted::Number),
    ("segment.ms", Accepted::Number),
    ("unclean.leader.election.enable", FLAG),
];

/// Checks the settings of a request. `majority`: the number of nodes that have each committed record.
pub(super) fn check<'a>(
    settings: impl Iterator<Item = (&'a str, Option<&'a str>)>,
    majority: usize,
) -> Result<Vec<SettingChange>, ExplainedError> {
    let mut checked: Vec<SettingChange> = Vec::new();
    for (name, value) in settings {
        if checked.iter().any(|(earlier, _)| earlier == name) {
            return Err((ResponseError::InvalidRequest, format!("{name} is given twice; give it once")));
        }
        let value = value.map(str::trim);
        check_one(name, value, majority).map_err(|advice| {
            (ResponseError::InvalidConfig, format!("{name:.64}={:.64} {advice}", value.unwrap_or_default()))
        })?;
        // The controller reads a retention as an unsigned number.
        let is_for_ever = (name, value) == (RETENTION, Some("-1"));
        let value = if is_for_ever { Some(FOR_EVER_MS.to_string()) } else { value.map(str::to_owned) };
        checked.push((name.to_owned(), value));
    }
    Ok(checked)
}

fn check_one(name: &str, value: Option<&str>, majority: usize) -> Result<(), String> {
    let harmless = HARMLESS.iter().find(|(known, _)| *known == name).map(|(_, accepted)| *accepted);
    if harmless.is_none() && ![RETENTION, BATCH_LIMIT, MIN_IN_SYNC].contains(&name) {
        return Err("is not supported; remove it".to_owned());
    }
    let Some(value) = value else { return Ok(()) };
    let number = value.parse::<u64>().ok();
    let (is_accepted, advice) = match (name, harmless) {
        (_, Some(Accepted::OneOf(values))) => {
            (values.contains(&value), format!("is not supported; give {}", values.join(" or ")))
        }
        (_, Some(Accepted::Number)) => (number.is_some(), "is not valid; give a number from 0 on".to_owned()),
        (_, Some(Accepted::Ratio)) => {
            (value.parse().is_ok_and(|it: f64| (0.0..=1.0).contains(&it)), "is not valid; give 0 to 1".to_owned())
        }
        (BATCH_LIMIT, None) => (
            number.is_some_and(|bytes| bytes <= BATCH_BYTES_MAX as u64),
            format!("is no size that the log can hold; give at most {BATCH_BYTES_MAX}"),
        ),
        (MIN_IN_SYNC, None) => (
            number.is_some_and(|nodes| (1..=majority as u64).contains(&nodes)),
            format!("is not supported, because a majority commits; give 1 to {majority}"),
        ),
        _ => (number.is_some() || value == "-1", "is not valid; give milliseconds, or -1 for ever".to_owned()),
    };
    if is_accepted && value.len() <= VALUE_BYTES_MAX { Ok(()) } else { Err(format!("{advice}, or remove it")) }
}

/// Returns the length of the longest batch that a topic accepts.
pub(super) fn batch_bytes_max(settings: &TopicSettings) -> usize {
    settings.values.get(BATCH_LIMIT).and_then(|value| value.parse().ok()).unwrap_or(BATCH_BYTES_MAX)
}

/// Returns a retention as clients write it.
pub(super) fn retention_text(retention_ms: u64) -> String {
    if retention_ms == FOR_EVER_MS { "-1".to_owned() } else { retention_ms.to_string() }
}

/// A setting as clients see it.
pub(super) struct DescribedSetting {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) is_default: bool,
}

/// Returns the settings of a topic, by name.
pub(super) fn describe(settings: TopicSettings, retention_ms: u64, majority: usize) -> Vec<DescribedSetting> {
    let mut given = settings.values;
    if retention_ms != DEFAULT_RETENTION_MS {
        given.insert(RETENTION.to_owned(), retention_text(retention_ms));
    }
    let listed = HARMLESS.iter().filter_map(|(name, accepted)| match accepted {
        Accepted::OneOf(values) => Some((*name, values[0].to_owned())),
        Accepted::Number | Accepted::Ratio => None,
    });
    let defaults = listed.chain([
        ("flush.messages", "1".to_owned()),
        (BATCH_LIMIT, BATCH_BYTES_MAX.to_string()),
        (MIN_IN_SYNC, majority.to_string()),
        (RETENTION, WEEK_MS.to_string()),
    ]);
    let defaults = defaults.filter(|(name, _)| !given.contains_key(*name));
    let mut all = Vec::from_iter(defaults.map(|(name, value)| DescribedSetting {
        name: name.to_owned(),
        value,
        is_default: true,
    }));
    all.extend(given.into_iter().map(|(name, value)| DescribedSetting { name, value, is_default: false }));
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(settings: &str) -> Option<ResponseError> {
        let pairs = settings.split(' ').filter_map(|setting| setting.split_once('='));
        check(pairs.map(|(name, value)| (name, Some(value))), 2).err().map(|(error, _)| error)
    }

    #[test]
    fn only_settings_that_hold_are_accepted() {
        let harmless = "min.insync.replicas=1 segment.bytes=52428800 segment.ms=600000 delete.retention.ms=86400000 \
                        max.message.bytes=1048588 compression.type=lz4 min.cleanable.dirty.ratio=0.5 retention.ms=1";
        assert_eq!(error_of(harmless), None);
        for refused in [
            "cleanup.policy=compact,delete",
            "retention.ms=-2",
            "retention.bytes=1000",
            "min.insync.replicas=3",
            "max.message.bytes=1048589",
            "message.timestamp.type=LogAppendTime",
            "segment.bytes=many",
            "segmnet.bytes=1",
        ] {
            assert_eq!(error_of(refused), Some(ResponseError::InvalidConfig), "{refused}");
        }
        assert_eq!(error_of("segment.ms=1 segment.ms=2"), Some(ResponseError::InvalidRequest));
    }

    #[test]
    fn only_a_retention_for_ever_is_described_as_unlimited() {
        let described = |retention_ms| {
            let all = describe(TopicSettings::default(), retention_ms, 2);
            all.into_iter().find(|it| it.name == RETENTION).map(|it| (it.value, it.is_default))
        };
        let for_ever = vec![(RETENTION.to_owned(), Some(FOR_EVER_MS.to_string()))];
        assert_eq!(check([(RETENTION, Some("-1"))].into_iter(), 2), Ok(for_ever));
        assert_eq!(described(FOR_EVER_MS), Some(("-1".to_owned(), false)));
        assert_eq!(described(0), Some(("0".to_owned(), false)));
        assert_eq!(described(DEFAULT_RETENTION_MS), Some(("604800000".to_owned(), true)));
    }

    #[test]
    fn guide_names_every_setting() {
        for (name, _) in HARMLESS {
            assert!(include_str!("README.md").contains(&format!("`{name}")), "{name}");
        }
    }
}
