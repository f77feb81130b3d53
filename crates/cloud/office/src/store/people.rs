//! The people who may use the pages, and their one-time links and sessions. The database has only
//! the digests of these secrets.

use anyhow::anyhow;
use clap::ValueEnum as _;
use sha2::{Digest as _, Sha256};
use sqlx::Row as _;

use super::{Connection, Row, WriteTransaction};
use crate::access::StaffRole;
use crate::calendar::now_s;
use crate::keys;

pub struct Person {
    pub name: String,
    pub role: StaffRole,
    /// The secret that the person's forms must send.
    pub csrf_token: String,
    pub added_at: i64,
}

#[derive(Clone, Copy)]
pub enum SignInKind {
    Link,
    Session,
}

impl SignInKind {
    /// A link lasts until its recipient has read a message, and a session for a working day.
    pub fn lifetime_s(self) -> i64 {
        match self {
            Self::Link => 3_600,
            Self::Session => 12 * 3_600,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Link => "link",
            Self::Session => "session",
        }
    }
}

/// Adds a person, or changes the role of a known one.
pub(crate) async fn upsert(
    transaction: &mut WriteTransaction,
    name: &str,
    role: StaffRole,
) -> anyhow::Result<()> {
    let upsert = sqlx::query(
        "INSERT INTO people VALUES ($1, $2, $3, $4) ON CONFLICT (name) DO UPDATE SET role = $2",
    );
    let upsert = upsert.bind(name).bind(role.as_str()).bind(hex::encode(keys::random_bytes()?));
    upsert.bind(now_s()).execute(&mut **transaction).await?;
    Ok(())
}

pub async fn remove(transaction: &mut WriteTransaction, name: &str) -> anyhow::Result<()> {
    for delete in ["DELETE FROM sign_ins WHERE person = $1", "DELETE FROM people WHERE name = $1"] {
        sqlx::query(delete).bind(name).execute(&mut **transaction).await?;
    }
    Ok(())
}

pub async fn list(connection: &mut Connection) -> anyhow::Result<Vec<Person>> {
    let rows = sqlx::query("SELECT * FROM people ORDER BY name").fetch_all(connection).await?;
    rows.iter().map(person_from_row).collect()
}

/// Names are stored in lower case, because identity providers differ in how they write addresses. A sign
/// whose lower case belongs to another letter stays, or the Kelvin sign would match `k`.
pub(crate) fn stored_name(name: &str) -> String {
    let is_alias = |sign: char| {
        let lower = sign.to_lowercase().to_string();
        lower.chars().count() == 1
            && !lower.starts_with(sign)
            && !lower.to_uppercase().starts_with(sign)
    };
    if name.chars().any(is_alias) { name.to_ascii_lowercase() } else { name.to_lowercase() }
}

pub async fn find(connection: &mut Connection, name: &str) -> anyhow::Result<Option<Person>> {
    let query = sqlx::query("SELECT * FROM people WHERE name = $1").bind(stored_name(name));
    query.fetch_optional(connection).await?.as_ref().map(person_from_row).transpose()
}

/// Stores a new link or session, and deletes those that have expired.
pub(crate) async fn add_sign_in(
    transaction: &mut WriteTransaction,
    kind: SignInKind,
    person: &str,
    secret: &str,
) -> anyhow::Result<()> {
    let delete = sqlx::query("DELETE FROM sign_ins WHERE expires_at <= $1").bind(now_s());
    delete.execute(&mut **transaction).await?;
    let insert = sqlx::query("INSERT INTO sign_ins VALUES ($1, $2, $3, $4)").bind(digest(secret));
    let insert = insert.bind(kind.as_str()).bind(person).bind(now_s() + kind.lifetime_s());
    insert.execute(&mut **transaction).await?;
    Ok(())
}

/// Returns the holder of a valid link or session, with a CSRF token that belongs to this secret.
pub async fn find_sign_in(
    connection: &mut Connection,
    kind: SignInKind,
    secret: &str,
) -> anyhow::Result<Option<Person>> {
    let query = sqlx::query(
        "SELECT people.* FROM sign_ins JOIN people ON people.name = person \
         WHERE digest = $1 AND kind = $2 AND expires_at > $3",
    );
    let query = query.bind(digest(secret)).bind(kind.as_str()).bind(now_s());
    let person =
        query.fetch_optional(connection).await?.as_ref().map(person_from_row).transpose()?;
    Ok(person.map(|person| Person { csrf_token: digest(&format!("csrf {secret}")), ..person }))
}

/// Returns false if the link or session has ended before.
pub(crate) async fn end_sign_in(
    transaction: &mut WriteTransaction,
    secret: &str,
) -> anyhow::Result<bool> {
    let delete = sqlx::query("DELETE FROM sign_ins WHERE digest = $1").bind(digest(secret));
    Ok(delete.execute(&mut **transaction).await?.rows_affected() > 0)
}

/// After a restore, used links and ended sessions would otherwise work again.
pub(crate) async fn end_all_sign_ins(transaction: &mut WriteTransaction) -> anyhow::Result<()> {
    sqlx::query("DELETE FROM sign_ins").execute(&mut **transaction).await?;
    Ok(())
}

impl Person {
    /// Compares digests, so that the time of the comparison reveals nothing about the token.
    pub fn has_csrf_token(&self, token: &str) -> bool {
        digest(token) == digest(&self.csrf_token)
    }
}

fn digest(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

fn person_from_row(row: &Row) -> anyhow::Result<Person> {
    let role: String = row.try_get("role")?;
    Ok(Person {
        name: row.try_get("name")?,
        role: StaffRole::from_str(&role, false).map_err(|error| anyhow!("role: {error}"))?,
        csrf_token: row.try_get("csrf_token")?,
        added_at: row.try_get("added_at")?,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_ignore_case_but_a_sign_does_not_match_the_letter_that_it_resembles() {
        assert_eq!(super::stored_name("Kim.ÄRZTE"), "kim.ärzte");
        assert_ne!(super::stored_name("\u{212a}im"), "kim");
        assert_ne!(super::stored_name("\u{212b}sa"), "åsa");
    }
}
