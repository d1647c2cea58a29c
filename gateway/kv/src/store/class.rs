//! Changes whether a stored value may be evicted.

use ultrakv_cache::EntryClass;
use ultrakv_cluster::{EntryError, OnlyIf};
use ultrakv_gateway_core::problem::Problem;

use super::{Change, Content, Name, Old, Step, Store};

impl Store<'_> {
    /// Gives a value that was read whole another class. Returns false if it has changed since.
    pub(crate) async fn set_class(
        &self,
        name: &Name,
        old: Old,
        class: EntryClass,
    ) -> Result<bool, Problem> {
        // Kept parts must not outlive an evicted key, so they change together with it.
        if class == EntryClass::Kept
            && let Some(parts) = old.parts()
        {
            let value = self.assemble(name, &old, parts).await?;
            let change = value.map_or(Change::Delete, |(bytes, _)| {
                Change::PutInParts(Content {
                    bytes,
                    class,
                    expires: old.content.expires,
                })
            });
            return self
                .commit(Step::new(name.clone(), Some(old), change))
                .await;
        }
        // Each entry is replaced in place, which a full store allows.
        let names = Vec::from_iter(old.parts().into_iter().flat_map(|it| it.names()));
        let found = self.peek(&names).await?;
        let parts = names
            .into_iter()
            .zip(found)
            .filter_map(|(name, it)| Some((name, Old::of(it?, self.began))));
        for entries in [parts.collect(), vec![(name.clone(), old)]] {
            let call = |(name, old): (Name, Old)| {
                (
                    name,
                    self.write(
                        Some(Content {
                            class,
                            ..old.content
                        }),
                        OnlyIf::Version(old.version),
                    ),
                )
            };
            for result in self.each(entries.into_iter().map(call).collect()).await {
                match result {
                    Ok(_) => {}
                    Err(EntryError::Conflict { .. }) => return Ok(false),
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(true)
    }
}
