//! Checks the files that the settings name, with the readers that a starting node uses. Nothing is written or downloaded.

use std::error::Error;
use std::io;
use std::path::Path;

use rustix::fs::{Access as Mode, access};
use ultrakv_actors::{Clock, Entropy};
use ultrakv_base::errors;
use ultrakv_cluster::transport::tls::Credentials;
use ultrakv_config::{Loaded, ModelSource, Origin, OutboundSettings, Problem, Warning};
use ultrakv_gateway::Tls;
use ultrakv_gateway::auth::{Access, AuthError};
use ultrakv_gateway::outbound::Outbound;

use crate::exit::Failure;
use crate::hub;

struct Check<'a> {
    loaded: &'a Loaded,
    problems: Vec<Problem>,
    warnings: Vec<Warning>,
}

/// Checks the files that the settings name. Returns their problems, and the warnings about them and about the settings.
pub(super) fn check(loaded: &Loaded) -> (Vec<Problem>, Vec<Warning>) {
    let mut check = Check {
        loaded,
        problems: Vec::new(),
        warnings: loaded.warnings.clone(),
    };
    check.credentials();
    check.certificates();
    check.targets();
    check.model();
    check.outputs();
    (check.problems, check.warnings)
}

impl Check<'_> {
    fn origin(&self, key: &str) -> Origin {
        self.loaded
            .origins
            .get(key)
            .cloned()
            .unwrap_or(Origin::Default)
    }

    fn refuse(&mut self, key: &str, code: &'static str, error: &dyn Error, hint: &str) {
        self.problems.push(Problem {
            code,
            key: key.to_owned(),
            origin: self.origin(key),
            given: None,
            reason: Failure::caused("is not usable", error)
                .message
                .unwrap_or_default(),
            hint: Some(hint.to_owned()),
        });
    }

    /// Checks the credential files. Loading stops at the first invalid one, so each such file is reported and left out to reach the next.
    fn credentials(&mut self) {
        let mut settings = self.loaded.settings.clone();
        while let Err(error) = Access::of(&settings, &mut self.warnings) {
            let auth = &mut settings.auth;
            let (key, file) = match error {
                AuthError::Tokens(_) => ("auth.token_file", auth.token_file.take()),
                AuthError::Users(_) => ("auth.user_file", auth.user_file.take()),
                AuthError::Signers(_) => ("auth.signer_file", auth.signer_file.take()),
                AuthError::Keys(_) => ("auth.jwt_keys", None),
            };
            self.refuse(key, error.code(), &error, errors::hint(error.code()));
            if file.is_none() {
                break;
            }
        }
    }

    fn certificates(&mut self) {
        let settings = &self.loaded.settings;
        for (key, listener) in [
            ("http.tls_cert", &settings.http),
            ("admin.tls_cert", &settings.admin),
        ] {
            if let Some(Err(error)) = listener.tls().map(|files| Tls::read(key, &files)) {
                self.refuse(key, error.code(), &error, errors::hint(error.code()));
            }
        }
        if let Some(folder) = &settings.cluster.certs
            && let Err(error) = Credentials::load(folder, Clock::machine().unix())
        {
            self.refuse(
                "cluster.certs",
                error.code(),
                &error,
                errors::hint(error.code()),
            );
        }
    }

    fn targets(&mut self) {
        for (name, target) in &self.loaded.settings.outbound.targets {
            let targets = [(name.clone(), target.clone())].into();
            let one = OutboundSettings { targets };
            if let Err(error) = Outbound::new(&one, &Clock::machine(), &Entropy::machine()) {
                let key = format!("outbound.targets.{name}");
                self.refuse(&key, "gateway.target", &error, error.hint());
            }
        }
    }

    fn model(&mut self) {
        const KEY: &str = "model.folder";
        let model = &self.loaded.settings.model;
        let (ModelSource::Folder(given), []) = (&model.source, model.servers.as_slice()) else {
            return;
        };
        match hub::local_folder(given).map(|folder| ultrakv_model::files::check_folder(&folder)) {
            Some(Ok(())) => {}
            Some(Err(error)) => self.refuse(KEY, error.code(), &error, errors::hint(error.code())),
            None => self.warnings.push(Warning {
                code: "config.model_not_cached",
                key: KEY.to_owned(),
                origin: self.origin(KEY),
                message: format!(
                    "{} is neither a directory nor a cached model; the node will look for it on the hub",
                    given.display()
                ),
                hint: Some("correct the path, or run `ultrakv model pull`".to_owned()),
            }),
        }
    }

    fn outputs(&mut self) {
        let settings = &self.loaded.settings;
        let socket = settings
            .binary
            .socket
            .as_ref()
            .filter(|_| settings.binary.local);
        for (key, file) in [
            ("audit.file", settings.audit.file.as_ref()),
            ("binary.socket", socket),
        ] {
            if let Some(Err(error)) = file.map(|file| writable(file)) {
                let hint = "use a file in an existing directory that this user can write to";
                self.refuse(key, "config.unwritable", &error, hint);
            }
        }
    }
}

/// Whether this user can write to the file, or create it.
fn writable(file: &Path) -> io::Result<()> {
    let file = std::path::absolute(file)?;
    if file.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let parent = file.parent().filter(|_| !file.exists());
    Ok(access(parent.unwrap_or(&file), Mode::WRITE_OK)?)
}

#[cfg(test)]
mod tests {
    use crate::args::SettingsArguments;

    /// Checks the files with these `--set` values, and returns the setting keys that have problems and those that have warnings.
    fn found(set: &[String]) -> (Vec<String>, Vec<String>) {
        let arguments = SettingsArguments {
            set: set.to_vec(),
            ..SettingsArguments::default()
        };
        let (problems, warnings) =
            super::check(&crate::settings::load(&arguments).expect("settings"));
        (
            problems.into_iter().map(|problem| problem.key).collect(),
            warnings.into_iter().map(|warning| warning.key).collect(),
        )
    }

    #[test]
    fn every_missing_file_is_a_problem_of_its_setting() {
        let folder = tempfile::tempdir().expect("a folder");
        let absent = |key: &str| format!("{key}={}/absent/file", folder.path().display());
        let keys = [
            "auth.token_file",
            "auth.user_file",
            "auth.signer_file",
            "http.tls_cert",
            "model.folder",
            "audit.file",
        ];
        let mut set = keys.map(absent).to_vec();
        set.push(absent("http.tls_key"));
        assert_eq!(found(&set).0, keys);
        let url = "outbound.targets.a.url=http://127.0.0.1:1".to_owned();
        let set = [url, absent("outbound.targets.a.token_file")];
        assert_eq!(found(&set).0, ["outbound.targets.a"]);
    }

    #[test]
    fn usable_files_pass_and_an_uncached_model_causes_a_warning() {
        let folder = tempfile::tempdir().expect("a folder");
        let audit = folder.path().join("audit.log");
        let model = concat!(
            "model.folder=",
            env!("CARGO_MANIFEST_DIR"),
            "/../model/fixtures/llama"
        );
        let set = [model.to_owned(), format!("audit.file={}", audit.display())];
        assert_eq!(found(&set), (vec![], vec![]));
        assert!(!audit.exists());
        let set = ["model.folder=acme/absent".to_owned()];
        assert_eq!(found(&set), (vec![], vec!["model.folder".to_owned()]));
    }
}
