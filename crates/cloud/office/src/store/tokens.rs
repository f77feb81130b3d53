//! The bearer tokens of the HTTP API. The database stores only their digests. A token has 256
//! random bits, so a plain SHA-256 is enough.

use anyhow::{anyhow, ensure};
use clap::ValueEnum as _;
use sha2::{Digest as _, Sha256};
use sqlx::Row as _;

use super::{Connection, Row, WriteTransaction, events};
use crate::access::StaffRole;
use crate::calendar::now_s;
use crate::event::Activity;
use crate::keys;
use crate::rejection::RejectionKind::NotFound;
use crate::text::quoted;

/// Lets people and secret scanners recognize a token.
const PREFIX: &str = "lnt_";

pub struct TokenRecord {
    pub name: String,
    pub role: StaffRole,
    pub made_at: i64,
    pub expires_at: Option<i64>,
}

impl TokenRecord {
    pub fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|time| time <= now_s())
    }
}

/// Stores a new token, and returns its secret.
pub async fn generate(
    transaction: &mut WriteTransaction,
    token: TokenRecord,
) -> anyhow::Result<String> {
    let TokenRecord { name, role, made_at, expires_at } = token;
    let secret = format!("{PREFIX}{}", hex::encode(keys::random_bytes()?));
    let insert = sqlx::query(
        "INSERT INTO tokens (name, digest, role, made_at, expires_at) \
         VALUES ($1, $2, $3, $4, $5) ON CONFLICT DO NOTHING",
    )
    .bind(&name)
    .bind(digest(&secret))
    .bind(role.as_str())
    .bind(made_at)
    .bind(expires_at);
    ensure!(
        insert.execute(&mut **transaction).await?.rows_affected() > 0,
        "a token is called {} already: choose another name, or revoke that token first",
        quoted(&name)
    );
    events::record(transaction, None, &Activity::TokenAdded { name, role: role.as_str() }).await?;
    Ok(secret)
}

pub(crate) async fn revoke(transaction: &mut WriteTransaction, name: &str) -> anyhow::Result<()> {
    let delete = sqlx::query("DELETE FROM tokens WHERE name = $1").bind(name);
    let event = Activity::TokenRevoked { name: name.into() };
    if delete.execute(&mut **transaction).await?.rows_affected() > 0 {
        return events::record(transaction, None, &event).await;
    }
    let message = format!("no token is called {}", quoted(name));
    ensure!(
        events::has_happened(transaction, &event).await?,
        NotFound.of("name", message).see("token list")
    );
    Ok(())
}

/// Also finds a token that has expired.
pub async fn find(
    connection: &mut Connection,
    secret: &str,
) -> anyhow::Result<Option<TokenRecord>> {
    let query = sqlx::query("SELECT * FROM tokens WHERE digest = $1").bind(digest(secret));
    query.fetch_optional(connection).await?.as_ref().map(token_from_row).transpose()
}

pub async fn list(connection: &mut Connection) -> anyhow::Result<Vec<TokenRecord>> {
    let rows = sqlx::query("SELECT * FROM tokens ORDER BY name").fetch_all(connection).await?;
    rows.iter().map(token_from_row).collect()
}

fn digest(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

fn token_from_row(row: &Row) -> anyhow::Result<TokenRecord> {
    let role: String = row.try_get("role")?;
    Ok(TokenRecord {
        name: row.try_get("name")?,
        role: StaffRole::from_str(&role, false).map_err(|_| anyhow!("unknown role {role}"))?,
        made_at: row.try_get("made_at")?,
        expires_at: row.try_get("expires_at")?,
    })
}
