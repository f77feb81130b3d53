//! A *fence* takes a database out of service during and after a [`move`](super::transfer). Each
//! write checks for one, so it also stops servers on other machines that were left running.

use super::Connection;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fence {
    #[error("it is the target of an unfinished move: repeat `license-node move` where it began")]
    Arriving,
    #[error("its data was moved to another database: check --database and the file database-url")]
    Moved,
}

impl Fence {
    fn as_str(self) -> &'static str {
        match self {
            Self::Arriving => "arriving",
            Self::Moved => "moved",
        }
    }
}

/// Returns the fence, and the id of its move.
pub(super) async fn find(connection: &mut Connection) -> anyhow::Result<Option<(Fence, String)>> {
    let query = sqlx::query_as("SELECT reason, move_id FROM fences");
    let row: Option<(String, String)> = query.fetch_optional(connection).await?;
    let is_moved = |reason: &str| reason == Fence::Moved.as_str();
    Ok(row.map(|(reason, id)| (if is_moved(&reason) { Fence::Moved } else { Fence::Arriving }, id)))
}

/// Fails if the database is fenced.
pub(super) async fn check(connection: &mut Connection) -> anyhow::Result<()> {
    find(connection).await?.map_or(Ok(()), |(fence, _)| Err(fence.into()))
}

pub(super) async fn set(
    connection: &mut Connection,
    fence: Fence,
    move_id: &str,
) -> anyhow::Result<()> {
    let insert =
        sqlx::query("INSERT INTO fences VALUES ($1, $2)").bind(fence.as_str()).bind(move_id);
    insert.execute(connection).await?;
    Ok(())
}

pub(super) async fn remove(connection: &mut Connection) -> anyhow::Result<()> {
    sqlx::query("DELETE FROM fences").execute(connection).await?;
    Ok(())
}
