//! The hub's endpoint, cache directory and token, read from the environment as `huggingface_hub` reads them. To keep the token
//! secret, none of these values can be printed.

use std::path::PathBuf;
use std::time::Duration;

const ENDPOINT_DEFAULT: &str = "https://huggingface.co";
/// How long the hub may be silent, as `huggingface_hub` has it.
const SILENCE_DEFAULT: Duration = Duration::from_secs(10);
/// Some set those times to a year to mean "as long as it takes". A day without a byte is an end all the same.
const SILENCE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The largest token file that is read.
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// What the process's variables say of hubs.
pub(super) struct Surroundings {
    /// The hub's address.
    pub(super) endpoint: String,
    /// The folder that holds a folder for each model.
    pub(super) cache: PathBuf,
    /// What lets the caller have models that are not for everybody.
    pub(super) token: Option<String>,
    /// Whether only the cache may be used.
    pub(super) is_offline: bool,
    /// How long the hub may take to say what a file is.
    pub(super) answer_within: Duration,
    /// How long it may be silent while it sends one.
    pub(super) silence_max: Duration,
}

impl Surroundings {
    /// Those of this process.
    pub(super) fn of_process() -> Self {
        Self::read(|name| std::env::var(name).ok())
    }

    /// An empty variable is as good as none.
    fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let given = |name: &str| {
            let text = variable(name)?;
            let text = text.trim();
            (!text.is_empty()).then(|| text.to_owned())
        };
        // Without a home, the folder in which the process works.
        let user = given("HOME").map_or_else(PathBuf::new, PathBuf::from);
        let folder = |name: &str| {
            let path = given(name)?;
            let below_home = path.strip_prefix("~/").map(|rest| user.join(rest));
            Some(below_home.unwrap_or_else(|| PathBuf::from(path)))
        };
        let is_set = |name: &str| {
            let yes = ["1", "on", "yes", "true"];
            given(name).is_some_and(|text| yes.contains(&text.to_lowercase().as_str()))
        };
        let time = |name: &str| {
            let seconds = given(name).and_then(|text| text.parse::<u64>().ok());
            let time = seconds.filter(|seconds| *seconds > 0);
            let time = time.map_or(SILENCE_DEFAULT, Duration::from_secs);
            time.min(SILENCE_MAX)
        };
        let home = folder("HF_HOME").unwrap_or_else(|| {
            let caches = folder("XDG_CACHE_HOME").unwrap_or_else(|| user.join(".cache"));
            caches.join("huggingface")
        });
        let cache = folder("HF_HUB_CACHE").or_else(|| folder("HUGGINGFACE_HUB_CACHE"));
        let kept = || {
            // Where `hf auth login` leaves it.
            let path = folder("HF_TOKEN_PATH").unwrap_or_else(|| home.join("token"));
            let text = ultrakv_config::text::read(&path, TOKEN_FILE_BYTES_MAX).ok()?;
            let token = text.trim();
            (!token.is_empty()).then(|| token.to_owned())
        };
        let token = given("HF_TOKEN").or_else(|| given("HUGGING_FACE_HUB_TOKEN"));
        Self {
            endpoint: given("HF_ENDPOINT").unwrap_or_else(|| ENDPOINT_DEFAULT.to_owned()),
            token: (!is_set("HF_HUB_DISABLE_IMPLICIT_TOKEN"))
                .then(|| token.or_else(kept))
                .flatten(),
            cache: cache.unwrap_or_else(|| home.join("hub")),
            is_offline: is_set("HF_HUB_OFFLINE") || is_set("TRANSFORMERS_OFFLINE"),
            answer_within: time("HF_HUB_ETAG_TIMEOUT"),
            silence_max: time("HF_HUB_DOWNLOAD_TIMEOUT"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Surroundings {
        Surroundings::read(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_cache_lies_where_python_looks_for_it() {
        let home = ("HOME", "/home/ana");
        let cases: [(&[(&str, &str)], &str); 6] = [
            (&[], "/home/ana/.cache/huggingface/hub"),
            (&[("HF_HOME", "")], "/home/ana/.cache/huggingface/hub"),
            (&[("XDG_CACHE_HOME", "/caches")], "/caches/huggingface/hub"),
            (
                &[("XDG_CACHE_HOME", "/caches"), ("HF_HOME", "~/hf")],
                "/home/ana/hf/hub",
            ),
            (
                &[("HF_HOME", "/hf"), ("HUGGINGFACE_HUB_CACHE", "/old")],
                "/old",
            ),
            (
                &[("HF_HUB_CACHE", "/new"), ("HUGGINGFACE_HUB_CACHE", "/old")],
                "/new",
            ),
        ];
        for (more, cache) in cases {
            let found = read(&[&[home][..], more].concat());
            assert_eq!(found.cache, PathBuf::from(cache), "{more:?}");
        }
    }

    #[test]
    fn a_token_is_taken_from_its_variable_or_its_file_unless_that_is_unwished() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join("token"), "kept\n").expect("written");
        let home = folder.path().to_str().expect("a path of text");
        let token = |more: &[(&str, &str)]| read(&[&[("HF_HOME", home)][..], more].concat()).token;
        assert_eq!(token(&[]).as_deref(), Some("kept"));
        assert_eq!(token(&[("HF_TOKEN", "given\n")]).as_deref(), Some("given"));
        let unwished = [
            ("HF_TOKEN", "given"),
            ("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1"),
        ];
        assert_eq!(token(&unwished), None);
    }

    #[test]
    fn the_hub_its_patience_and_its_absence_can_be_set() {
        let plain = read(&[]);
        assert_eq!(plain.endpoint, ENDPOINT_DEFAULT);
        assert_eq!(
            (plain.answer_within, plain.is_offline),
            (SILENCE_DEFAULT, false)
        );
        let set = read(&[
            ("HF_ENDPOINT", "https://mirror.internal/hf/"),
            ("HF_HUB_OFFLINE", "True"),
            ("HF_HUB_DOWNLOAD_TIMEOUT", "300"),
            ("HF_HUB_ETAG_TIMEOUT", "1500000000"),
        ]);
        assert_eq!(set.endpoint, "https://mirror.internal/hf/");
        assert!(set.is_offline);
        assert_eq!(set.silence_max, Duration::from_secs(300));
        assert_eq!(set.answer_within, SILENCE_MAX);
    }
}
