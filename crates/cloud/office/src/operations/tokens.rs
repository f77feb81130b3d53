//! Operations on the tokens of the HTTP API.

use super::Office;
use crate::access::StaffRole;
use crate::calendar::{DAY_S, now_s};
use crate::store::tokens::{self, TokenRecord};
use crate::text::check_name;

impl Office {
    /// Returns the token's secret, which can't be shown again.
    pub async fn add_token(
        &self,
        name: &str,
        role: StaffRole,
        valid_days: Option<u16>,
    ) -> anyhow::Result<String> {
        check_name("the token's name", name)?;
        let made_at = now_s();
        let expires_at = valid_days.map(|days| made_at + i64::from(days) * DAY_S);
        let token = TokenRecord { name: name.to_owned(), role, made_at, expires_at };
        let mut transaction = self.write().await?;
        let secret = tokens::generate(&mut transaction, token).await?;
        transaction.commit().await?;
        Ok(secret)
    }

    pub async fn revoke_token(&self, name: &str) -> anyhow::Result<()> {
        let mut transaction = self.write().await?;
        tokens::revoke(&mut transaction, name).await?;
        transaction.commit().await
    }

    pub async fn tokens(&self) -> anyhow::Result<Vec<TokenRecord>> {
        tokens::list(&mut *self.store.read().await?).await
    }
}
