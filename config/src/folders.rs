//! The defaults of a node's folders. They depend on what an earlier run has left there.

use std::path::{Path, PathBuf};

use crate::settle::Loaded;

/// The data folder of a node that names none, in its working directory.
const DATA_FOLDER: &str = "ultrakv-data";
/// Where releases up to 0.3.0 put a disk tier that had no other place.
const EARLIER_TIER_FOLDER: &str = "cache_data";
/// The file in `persistence.path` that every disk tier has, and every standalone node.
const STATE_FILE: &str = "state";
/// An empty file in a standalone node's data folder and main folder, from a run without the disk tier until that has been emptied.
pub const TIER_SKIPPED_FILE: &str = "disk-skipped";

pub(crate) fn derive(loaded: &mut Loaded) {
    let is_tier_chosen = loaded.is_set("persistence.enabled");
    let settings = &mut loaded.settings;
    if settings.lifecycle.ephemeral {
        return;
    }
    let path = &mut settings.persistence.path;
    let earlier = Path::new(EARLIER_TIER_FOLDER);
    let is_unplaced = is_tier_chosen && path.is_none() && settings.node.data.is_none();
    if is_unplaced && earlier.join(STATE_FILE).exists() {
        *path = Some(earlier.to_owned());
    }
    let beside = path.as_ref().map(|it| it.with_added_extension("data"));
    let default = beside.unwrap_or_else(|| PathBuf::from(DATA_FOLDER));
    let data = settings.node.data.get_or_insert(default).clone();
    if !is_tier_chosen && let Some(main) = settings.main_folder() {
        let is_skipped = |folder: &Path| folder.join(TIER_SKIPPED_FILE).exists();
        let has_tier = main.join(STATE_FILE).exists() && !is_skipped(&main) && !is_skipped(&data);
        settings.persistence.enabled |= has_tier;
    }
}
