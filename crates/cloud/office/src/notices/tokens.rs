//! Finds tokens of the HTTP API that expire soon. This module does no I/O.

use super::DueNotice;
use crate::calendar::{DAY_S, timestamp};
use crate::event::{AsText, Notice};
use crate::store::tokens::TokenRecord;

const NOTICE_DAYS: [i64; 3] = [1, 7, 30];

/// Returns only the latest stage, and none in the first half of a token's life.
pub fn due_notice(token: &TokenRecord, now_s: i64) -> Option<DueNotice> {
    let TokenRecord { name, made_at, .. } = token;
    let expires_at = token.expires_at?;
    let left_s = expires_at - now_s;
    let stage = NOTICE_DAYS.into_iter().find(|days| (1..=days * DAY_S).contains(&left_s))?;
    (left_s <= now_s - made_at).then(|| DueNotice {
        key: format!("token_expires/{name}/{expires_at}/{stage}"),
        installation: None,
        notice: Notice::TokenExpires {
            name: name.clone(),
            expires_at: AsText(timestamp(expires_at)),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::StaffRole;

    #[test]
    fn a_token_gets_a_notice_30_7_and_1_days_ahead_but_not_while_it_is_new() {
        for (days, expected) in [(365, &[335, 358, 364][..]), (10, &[5, 9])] {
            let token = TokenRecord {
                name: "crm".to_owned(),
                role: StaffRole::Sales,
                made_at: 0,
                expires_at: Some(days * DAY_S),
            };
            let mut keys = std::collections::BTreeSet::new();
            let has_new_notice =
                |day: &i64| due_notice(&token, day * DAY_S).is_some_and(|due| keys.insert(due.key));
            assert_eq!((0..400).filter(has_new_notice).collect::<Vec<_>>(), expected);
        }
    }
}
