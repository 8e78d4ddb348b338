//! Turns the figures that leaders report into judgements that stand still. Figures tremble, and a plan that followed
//! them would move leaders back and forth; so a judged figure stays until the measured one is more than a quarter away
//! from it, and a load only when it has been so for several looks in a row.
//!
//! ```text
//!   Figures of one look ── Classifier::judge ──> View::classes ── plan
//! ```
//!
//! The size limit alone is taken exactly: a split is never undone by a size that trembles, because a merge asks for an
//! eighth.

use std::collections::BTreeMap;

use bytes::Bytes;
use kontiki_types::PartitionId;
use kontiki_types::partitioning::{Figures, Hot};

use crate::{View, limits};

/// Looks in a row in which a load must be away from its judgement. A new leader's first figures are of a second or two.
const LOOKS_TO_CHANGE: u32 = 5;
/// Looks for which a class outlives its figures, as during an election.
const LOOKS_TO_FORGET: u32 = 30;
/// Looks for which the first figures under new bounds are waited for.
const LOOKS_TO_AWAIT: u32 = 10;
/// The sum of the loads has moved when it is off by one part in this many.
const SUM_SLACK_PARTS: u128 = 16;
/// How far the left share of a cut may move, in percent, before its judgement follows.
const SHARE_SLACK: u64 = 5;

/// The judged figures of the partitions. One that is missing counts as small and cold, and is neither split nor merged.
pub type Classes = BTreeMap<PartitionId, Class>;

/// What the planner knows of a partition's size and load.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Class {
    /// The judged size.
    pub size_bytes: u64,
    /// The judged load in us per second; 0 if it is too low to count.
    pub load_us: u64,
    /// The judged highest load of ten minutes, once these bounds have been watched for so long.
    pub peak_load_us: Option<u64>,
    /// Where to cut it, if it is above the size limit.
    pub size_cut: Option<Bytes>,
    /// Where to cut its load, and how many percent of that lie to the left.
    pub load_cut: Option<(Bytes, u64)>,
    /// Whether writes go to the end of the range.
    pub writes_at_end: bool,
    /// Whether its bounds are new and its first figures are still to come. Nothing is balanced meanwhile.
    pub is_awaited: bool,
}

/// The memory behind [`Classes`]. The driver keeps one for as long as it leads the system partition.
#[derive(Clone, Debug, Default)]
pub struct Classifier {
    known: BTreeMap<PartitionId, Known>,
}

#[derive(Clone, Debug, Default)]
struct Known {
    bounds: u64,
    class: Option<Class>,
    /// Looks in a row without figures.
    silent: u32,
    /// Looks in a row with a load that is away from the judged one.
    away: u32,
}

impl Classifier {
    /// Judges one look. It reads the map and the settings of `view`; `figures` must be of the bounds that the map has.
    pub fn judge(&mut self, view: &View, figures: &BTreeMap<PartitionId, Figures>) -> Classes {
        let mut before = std::mem::take(&mut self.known);
        let is_first_look = before.is_empty();
        let (holds, warm_us) = (view.holds(), limits::warm_load_us(&view.settings));
        let mut has_new_load = false;
        for descriptor in &view.map.partitions {
            let bounds = descriptor.epoch.bounds;
            let mut known = before.remove(&descriptor.id).filter(|known| known.bounds == bounds).unwrap_or_else(|| {
                let class = (!is_first_look).then(|| Class { is_awaited: true, ..Class::default() });
                Known { bounds, class, ..Known::default() }
            });
            match figures.get(&descriptor.id) {
                Some(figures) => {
                    let limit = limits::split_bytes(&view.settings, descriptor, |node| holds.get(&node).copied().unwrap_or(0));
                    let load_before = known.load_us();
                    known.hear(figures, limit, warm_us);
                    has_new_load |= known.load_us() != load_before;
                }
                None => known.miss(),
            }
            self.known.insert(descriptor.id, known);
        }
        if has_new_load {
            self.follow_the_sum(figures, warm_us);
        }
        self.known.iter().filter_map(|(id, known)| Some((*id, known.class.clone()?))).collect()
    }

    /// Judges all loads anew if their sum has moved. When the whole cluster gets busier or calmer, loads that were
    /// judged before and after would else look like an imbalance.
    fn follow_the_sum(&mut self, figures: &BTreeMap<PartitionId, Figures>, warm_us: u64) {
        let heard = self.known.iter_mut().filter_map(|(id, known)| Some((known.class.as_mut()?, figures.get(id)?.load_us)));
        let warm: Vec<_> = heard.filter(|(class, _)| class.load_us > 0).collect();
        let judged: u128 = warm.iter().map(|(class, _)| u128::from(class.load_us)).sum();
        let measured: u128 = warm.iter().map(|(_, measured)| u128::from(*measured)).sum();
        if judged.abs_diff(measured) > judged / SUM_SLACK_PARTS {
            warm.into_iter().for_each(|(class, measured)| class.load_us = if measured < warm_us { 0 } else { measured });
        }
    }
}

impl Known {
    fn load_us(&self) -> u64 {
        self.class.as_ref().map_or(0, |class| class.load_us)
    }

    fn hear(&mut self, figures: &Figures, split_bytes: Option<u64>, warm_us: u64) {
        self.silent = 0;
        let before = self.class.take().filter(|class| !class.is_awaited);
        let before = before.as_ref();
        let peak_before = before.and_then(|class| class.peak_load_us);
        // A new leader knows no peak yet. What the former one has seen still counts, or moving a replica for a merge
        // would call that merge off.
        let peak = figures.peak_load_us.or(peak_before.map(|peak| peak.max(figures.load_us)));
        self.class = Some(Class {
            size_bytes: steady(before.map(|class| class.size_bytes), figures.size_bytes),
            load_us: self.load(before.map(|class| class.load_us), figures.load_us, warm_us),
            peak_load_us: peak.map(|peak| steady(peak_before, peak)),
            size_cut: figures.size_cut.clone().filter(|_| split_bytes.is_some_and(|limit| figures.size_bytes > limit)),
            load_cut: load_cut(before, figures),
            writes_at_end: figures.writes_at_end,
            is_awaited: false,
        });
    }

    fn load(&mut self, judged: Option<u64>, measured: u64, warm_us: u64) -> u64 {
        let fresh = if measured < warm_us { 0 } else { measured };
        let Some(judged) = judged else { return fresh };
        let stays = if judged == 0 { measured <= warm_us.saturating_add(warm_us / 4) } else { is_near(judged, measured) };
        self.away = if stays { 0 } else { self.away + 1 };
        if self.away < LOOKS_TO_CHANGE {
            return judged;
        }
        self.away = 0;
        fresh
    }

    /// Keeps the weights for a while, and drops the cuts at once: nothing is split by old figures.
    fn miss(&mut self) {
        self.silent = self.silent.saturating_add(1);
        let is_kept = |class: &Class| self.silent <= if class.is_awaited { LOOKS_TO_AWAIT } else { LOOKS_TO_FORGET };
        self.class = self.class.take().filter(is_kept).map(|class| Class { size_cut: None, load_cut: None, ..class });
    }
}

fn load_cut(before: Option<&Class>, figures: &Figures) -> Option<(Bytes, u64)> {
    let Some(Hot::Cut { at, left_load_us }) = &figures.hot else { return None };
    let share = left_load_us.saturating_mul(100).checked_div(figures.load_us)?.min(100);
    let judged = before.and_then(|class| class.load_cut.as_ref()).map(|(_, share)| *share);
    Some((at.clone(), judged.filter(|judged| judged.abs_diff(share) <= SHARE_SLACK).unwrap_or(share)))
}

fn steady(judged: Option<u64>, measured: u64) -> u64 {
    judged.filter(|judged| is_near(*judged, measured)).unwrap_or(measured)
}

/// Whether `measured` is 0.8 to 1.25 times `judged`.
fn is_near(judged: u64, measured: u64) -> bool {
    (judged - judged.div_ceil(5)..=judged.saturating_add(judged / 4)).contains(&measured)
}
