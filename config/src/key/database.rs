//! The keys of the `database` section.

use super::{Key, Meaning};
use crate::settings::DatabaseUrl;
use crate::value::{Kind, Value};

pub(crate) const DATABASE_URL: &str = "database.url";

pub(super) const KEYS: &[Key] = &[Key {
    path: DATABASE_URL,
    kind: Kind::Text,
    doc: "PostgreSQL URL that receives usage and audit records; never displayed.",
    meaning: Meaning::Setting {
        get: |settings| match settings.database.url {
            Some(_) => Value::Text(DatabaseUrl::HIDDEN.to_owned()),
            None => Value::Absent,
        },
        set: |settings, value| {
            settings.database.url = value.text().as_deref().and_then(DatabaseUrl::new);
            Some(())
        },
    },
    secret: true,
}];
