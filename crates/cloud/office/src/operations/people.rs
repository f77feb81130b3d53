//! Operations on the people who use the pages, and their sign-ins.

use anyhow::{Context, ensure};

use super::Office;
use crate::access::StaffRole;
use crate::event::Activity;
use crate::keys::random_bytes;
use crate::store::people::{self, Person, SignInKind};
use crate::store::{Connection, SERVER_ACTOR, events};
use crate::text::{check_name, quoted};

impl Office {
    pub async fn people(&self) -> anyhow::Result<Vec<Person>> {
        people::list(&mut *self.store.read().await?).await
    }

    /// Adds a person, or changes the role of a known one. Returns the name as it is stored.
    pub async fn save_person(&self, name: &str, role: StaffRole) -> anyhow::Result<String> {
        check_name("the person's name", name)?;
        let name = people::stored_name(name);
        // So the audit trail can't confuse a person with a token or the server.
        ensure!(
            !name.contains([' ', ':', ',']) && name != SERVER_ACTOR,
            "a person can't be called {}: use a login name or a mail address",
            quoted(&name)
        );
        let mut transaction = self.write().await?;
        if people::find(&mut transaction, &name).await?.is_some_and(|person| person.role == role) {
            return Ok(name);
        }
        people::upsert(&mut transaction, &name, role).await?;
        let event = Activity::PersonSaved { person: name.clone(), role: role.as_str() };
        events::record(&mut transaction, None, &event).await?;
        transaction.commit().await?;
        Ok(name)
    }

    /// Also ends the person's links and sessions.
    pub async fn remove_person(&self, name: &str) -> anyhow::Result<()> {
        let mut transaction = self.write().await?;
        let removal = Activity::PersonRemoved { person: people::stored_name(name) };
        let person = match known_name(&mut transaction, name).await {
            Err(_) if events::has_happened(&mut transaction, &removal).await? => return Ok(()),
            found => found?,
        };
        people::remove(&mut transaction, &person).await?;
        events::record(&mut transaction, None, &Activity::PersonRemoved { person }).await?;
        transaction.commit().await
    }

    /// Returns the secret of a new one-time link.
    pub async fn make_link(&self, name: &str) -> anyhow::Result<String> {
        let mut transaction = self.write().await?;
        let person = known_name(&mut transaction, name).await?;
        let secret = hex::encode(random_bytes()?);
        people::add_sign_in(&mut transaction, SignInKind::Link, &person, &secret).await?;
        events::record(&mut transaction, None, &Activity::LinkMade { person }).await?;
        transaction.commit().await?;
        Ok(secret)
    }

    /// Trades the actor's link for a session, unless another request has used the link first.
    pub async fn sign_in(&self, link: &str, session: &str) -> anyhow::Result<()> {
        let mut transaction = self.write().await?;
        if people::end_sign_in(&mut transaction, link).await? {
            people::add_sign_in(&mut transaction, SignInKind::Session, &self.actor, session)
                .await?;
            events::record(&mut transaction, None, &Activity::SignedIn {}).await?;
        }
        transaction.commit().await
    }

    pub async fn sign_out(&self, session: &str) -> anyhow::Result<()> {
        let mut transaction = self.write().await?;
        if people::end_sign_in(&mut transaction, session).await? {
            events::record(&mut transaction, None, &Activity::SignedOut {}).await?;
        }
        transaction.commit().await
    }
}

async fn known_name(connection: &mut Connection, name: &str) -> anyhow::Result<String> {
    people::find(connection, name).await?.map(|person| person.name).with_context(|| {
        format!("no person is called {}: see `license-node person list`", quoted(name))
    })
}
