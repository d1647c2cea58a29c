//! The hub's endpoint, cache directory and token, read from the environment as `huggingface_hub` reads them. To keep the token
//! secret, none of these values can be printed.

use std::path::PathBuf;
use std::time::Duration;

const ENDPOINT_DEFAULT: &str = "https://huggingface.co";
/// The default timeout for the hub, as in `huggingface_hub`.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The longest timeout. Some users set a year to mean "no timeout"; a day without a byte still counts as a failure.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The largest token file that is read.
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// The hub settings from the process's environment variables.
pub(super) struct HubEnvironment {
    /// The hub's address.
    pub(super) endpoint: String,
    /// The folder that holds a folder for each model.
    pub(super) cache: PathBuf,
    /// The access token for private and gated models.
    pub(super) token: Option<String>,
    /// Whether only the cache may be used.
    pub(super) is_offline: bool,
    /// The timeout of a metadata request.
    pub(super) head_timeout: Duration,
    /// The read timeout during a download.
    pub(super) read_timeout: Duration,
}

impl HubEnvironment {
    /// Reads the environment of this process.
    pub(super) fn from_env() -> Self {
        Self::read(|name| std::env::var(name).ok())
    }

    /// Reads the settings through `variable`. An empty variable counts as unset.
    fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let given = |name: &str| {
            let text = variable(name)?;
            let text = text.trim();
            (!text.is_empty()).then(|| text.to_owned())
        };
        // Without a home directory, the working directory is used.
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
            let time = time.map_or(TIMEOUT_DEFAULT, Duration::from_secs);
            time.min(TIMEOUT_MAX)
        };
        let home = folder("HF_HOME").unwrap_or_else(|| {
            let caches = folder("XDG_CACHE_HOME").unwrap_or_else(|| user.join(".cache"));
            caches.join("huggingface")
        });
        let cache = folder("HF_HUB_CACHE").or_else(|| folder("HUGGINGFACE_HUB_CACHE"));
        let stored_token = || {
            // The file in which `hf auth login` stores the token.
            let path = folder("HF_TOKEN_PATH").unwrap_or_else(|| home.join("token"));
            let text = ultrakv_config::text::read(&path, TOKEN_FILE_BYTES_MAX).ok()?;
            let token = text.trim();
            (!token.is_empty()).then(|| token.to_owned())
        };
        let token = given("HF_TOKEN").or_else(|| given("HUGGING_FACE_HUB_TOKEN"));
        Self {
            endpoint: given("HF_ENDPOINT").unwrap_or_else(|| ENDPOINT_DEFAULT.to_owned()),
            token: (!is_set("HF_HUB_DISABLE_IMPLICIT_TOKEN"))
                .then(|| token.or_else(stored_token))
                .flatten(),
            cache: cache.unwrap_or_else(|| home.join("hub")),
            is_offline: is_set("HF_HUB_OFFLINE") || is_set("TRANSFORMERS_OFFLINE"),
            head_timeout: time("HF_HUB_ETAG_TIMEOUT"),
            read_timeout: time("HF_HUB_DOWNLOAD_TIMEOUT"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> HubEnvironment {
        HubEnvironment::read(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn cache_folder_matches_that_of_huggingface_hub() {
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
    fn token_is_read_from_its_variable_or_file_unless_disabled() {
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
    fn endpoint_timeouts_and_offline_mode_can_be_set() {
        let plain = read(&[]);
        assert_eq!(plain.endpoint, ENDPOINT_DEFAULT);
        assert_eq!(
            (plain.head_timeout, plain.is_offline),
            (TIMEOUT_DEFAULT, false)
        );
        let set = read(&[
            ("HF_ENDPOINT", "https://mirror.internal/hf/"),
            ("HF_HUB_OFFLINE", "True"),
            ("HF_HUB_DOWNLOAD_TIMEOUT", "300"),
            ("HF_HUB_ETAG_TIMEOUT", "1500000000"),
        ]);
        assert_eq!(set.endpoint, "https://mirror.internal/hf/");
        assert!(set.is_offline);
        assert_eq!(set.read_timeout, Duration::from_secs(300));
        assert_eq!(set.head_timeout, TIMEOUT_MAX);
    }
}
