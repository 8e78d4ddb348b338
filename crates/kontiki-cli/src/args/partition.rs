//! The raw and the validated arguments of `partition`.

use bytes::Bytes;
use clap::{Args, Subcommand};
use kontiki::admin::{NamespaceId, PartitionSettings, SettingsChange, SplitLimit, key};
use kontiki::limits;

use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::text::bare;
use crate::values::amounts;

/// What `partition` does.
#[derive(Debug, Subcommand)]
pub enum PartitionCommand {
    /// Show the partitions (same as partitions)
    List,
    /// Split partitions, so that one begins at each given key; the cluster serves meanwhile
    Split(SplitArgs),
    /// Merge the partition that begins at a key into its left neighbour
    Merge(MergeArgs),
    /// Show or change the settings for automatic splits and merges
    Settings(SettingsArgs),
}

/// Arguments of `partition split`.
#[derive(Debug, Args)]
#[command(after_help = "\
    No data moves. The cluster never removes such a split key automatically; \
    `kontiki partition merge` removes it. The exit code is 0 even if a partition already begins at \
    the key.")]
pub struct SplitArgs {
    /// The first key of the right half, in the encoding of --encoding; may be given several times
    #[arg(long, value_name = "KEY", required = true, allow_hyphen_values = true)]
    pub at: Vec<String>,
}

/// Arguments of `partition merge`.
#[derive(Debug, Args)]
#[command(after_help = "\
    All replicas of both partitions must answer. If the two are on different nodes, the right one \
    moves first, which may take longer than the default --timeout. The exit code is 0 even if no \
    partition begins at the key.")]
pub struct MergeArgs {
    /// The first key of the right partition, in the encoding of --encoding
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    pub at: String,
}

/// Arguments of `partition settings`.
#[derive(Debug, Args)]
#[command(after_help = "Without an option, shows the settings. They apply to the whole cluster; \
                        those not given stay unchanged.")]
pub struct SettingsArgs {
    /// Split a partition above this size, such as 1GiB; auto is 16GiB including old versions of
    /// keys, or less for small disks or to balance the nodes
    #[arg(long, value_name = "BYTES|auto|off", value_parser = split_size)]
    pub split_size: Option<SplitLimit>,
    /// Split a partition that uses more processor time per second than this, such as 400ms; auto
    /// depends on the nodes' core counts
    #[arg(long, value_name = "TIME|auto|off", value_parser = split_load)]
    pub split_load: Option<SplitLimit>,
    /// Automatically merge adjacent partitions that have no reason to stay apart
    #[arg(long, value_name = "on|off", value_parser = on_or_off)]
    pub merge: Option<bool>,
}

/// The validated arguments of `partition`.
#[derive(Debug, PartialEq, Eq)]
pub enum PartitionTask {
    /// Show the partitions.
    List,
    /// Split at these user keys, which are in ascending order.
    Split(Vec<Bytes>),
    /// Merge at this user key.
    Merge(Bytes),
    /// Change the settings, or show them if the change names none.
    Settings(SettingsChange),
}

impl PartitionCommand {
    /// Validates all arguments up front, so that no partition is split if any of the split keys is
    /// invalid.
    pub fn checked(self, encoding: Encoding) -> Result<PartitionTask, Failure> {
        Ok(match self {
            Self::List => PartitionTask::List,
            Self::Split(SplitArgs { at }) => {
                let mut keys =
                    at.iter()
                        .map(|typed| split_key(typed, encoding))
                        .collect::<Result<Vec<_>, _>>()?;
                for key in &keys {
                    let checked =
                        limits::check_split_key(&key::internal(NamespaceId::DEFAULT, key));
                    checked.map_err(|reject| Failure::usage(reject.to_string()))?;
                }

                keys.sort();
                keys.dedup();

                let count = keys.len();
                let most = limits::PARTITIONS_MAX as usize - 2;
                if count > most {
                    return Err(Failure::usage(format!(
                        "--at names {count} keys, a cluster has at most {most} split keys; give \
                         fewer"
                    )));
                }
                PartitionTask::Split(keys)
            }
            Self::Merge(MergeArgs { at }) => PartitionTask::Merge(split_key(&at, encoding)?),
            Self::Settings(args) => {
                let mut change = SettingsChange::default();
                change.split_size = args.split_size;
                change.split_load = args.split_load;
                change.merge = args.merge;
                change
                    .applied_to(PartitionSettings::default())
                    .map_err(|reject| Failure::usage(reject.to_string()))?;
                PartitionTask::Settings(change)
            }
        })
    }
}

fn split_key(typed: &str, encoding: Encoding) -> Result<Bytes, Failure> {
    let key = encoding.decode_key("key of --at", typed)?;
    if key.is_empty() {
        return Err(Failure::usage(
            "the key of --at is empty; give the first key of the right partition, 1 byte or more",
        ));
    }
    limits::check_user_key(&key).map_err(|reject| Failure::usage(reject.to_string()))?;
    Ok(key)
}

fn limit(typed: &str, figure: impl Fn(&str) -> Result<u64, String>) -> Result<SplitLimit, String> {
    match bare(typed).to_lowercase().as_str() {
        "auto" => Ok(SplitLimit::Auto),
        "off" => Ok(SplitLimit::Off),
        _ => figure(typed).map(SplitLimit::At).map_err(|why| format!("{why}; or auto, or off")),
    }
}

fn split_size(typed: &str) -> Result<SplitLimit, String> {
    limit(typed, amounts::bytes)
}

/// Parses `400ms` or `400ms/s`. A bare number is rejected, because other options read it as
/// seconds, whereas here the user would probably mean milliseconds.
fn split_load(typed: &str) -> Result<SplitLimit, String> {
    limit(typed, |typed| {
        let time = bare(typed).strip_suffix("/s").unwrap_or(bare(typed));
        if !time.ends_with(char::is_alphabetic) {
            return Err("give processor time per second with its unit, such as 400ms".to_owned());
        }
        u64::try_from(amounts::duration(time)?.as_millis())
            .map_err(|_| format!("{time} is too large"))
    })
}

fn on_or_off(typed: &str) -> Result<bool, String> {
    amounts::switch(typed).map_err(|_| "give on or off".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{HighArgs, LowArgs, Task};

    fn checked(line: &str) -> Result<PartitionTask, String> {
        let low = LowArgs::parse_typed(["kontiki", "partition"].into_iter().chain(line.split(' ')));
        match HighArgs::from_low(low.map_err(|error| error.to_string())?)
            .map_err(|failure| failure.message)?
            .task
        {
            Task::Partition(task) => Ok(task),
            other => panic!("{line} is {other:?}"),
        }
    }

    #[test]
    fn keys_stay_as_typed_and_limits_take_units() {
        let split = |keys: &[&'static [u8]]| {
            PartitionTask::Split(keys.iter().copied().map(Bytes::from_static).collect())
        };
        let none = SettingsChange::default();
        let at = SplitLimit::At;
        for (line, expected) in [
            ("split --at t --at a,b --at t --at -1", split(&[b"-1", b"a,b", b"t"])),
            ("split -e hex --at ff00", split(&[b"\xff\x00"])),
            ("merge --at bQ== -e base64", PartitionTask::Merge("m".into())),
            ("settings", PartitionTask::Settings(none)),
            (
                "settings --split-size 1GiB --merge ON",
                PartitionTask::Settings(none.split_size(at(1 << 30)).merge(true)),
            ),
            ("settings --split-load 250ms/s", PartitionTask::Settings(none.split_load(at(250)))),
            ("settings --split-load 1.5s", PartitionTask::Settings(none.split_load(at(1500)))),
            (
                "settings --split-size Off --split-load auto",
                PartitionTask::Settings(
                    none.split_size(SplitLimit::Off).split_load(SplitLimit::Auto),
                ),
            ),
        ] {
            assert_eq!(checked(line), Ok(expected), "{line}");
        }
    }

    #[test]
    fn mistakes_are_told_with_a_remedy() {
        let long = format!("split --at a --at {}", "k".repeat(limits::SPLIT_KEY_BYTES_MAX + 1));
        let many = (1..limits::PARTITIONS_MAX)
            .fold("split".to_owned(), |line, key| format!("{line} --at {key}"));
        for (line, words) in [
            ("split", "--at <KEY>"),
            ("split --at=", "is empty"),
            (&long, "1025 bytes, the limit is 1024"),
            (&many, "1023 keys, a cluster has at most 1022"),
            ("split -e hex --at m", "not hexadecimal"),
            ("merge --at a --at b", "multiple times"),
            ("settings --split-size 1000", "the lowest is 1048576"),
            ("settings --split-size large", "or auto, or off"),
            ("settings --split-load 400", "with its unit"),
            ("settings --split-load 500us", "the lowest is 1"),
            ("settings --merge auto", "give on or off"),
        ] {
            let told = checked(line).expect_err(line);
            assert!(told.contains(words), "{words}: {told}");
        }
    }
}
