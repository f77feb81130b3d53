//! What a page gets, which is one request of a known person, and what it answers.

use std::fmt::Display;
use std::str::FromStr;

use axum::http::StatusCode;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Redirect, Response};
use leasehold_office::access::Permission;
use leasehold_office::operations::Office;
use leasehold_office::operations::submission::Submission;
use leasehold_office::rejection::{Rejection, RejectionKind};
use leasehold_office::store::people::Person;
use leasehold_office::text::{escape_unprintable, join};
use leasehold_pages::{Block, Button, Form, FormField, Input, Page, PageQuery, Table, Tone};

use super::refuse;

pub(super) const NONCE_FIELD: &str = "nonce";
/// The hidden field `shown:name` has the stored value with which the field `name` began.
const SHOWN_PREFIX: &str = "shown:";

pub(super) struct Visit {
    pub(super) office: Office,
    pub(super) person: Person,
    /// The secret in the cookie. `None` behind the identity proxy.
    pub(super) session: Option<String>,
    /// The query of a GET, or the form of a POST.
    pub(super) fields: PageQuery,
    /// For the forms of the answer.
    pub(super) nonce: String,
}

/// A stored value that a form edits.
pub(super) struct StoredField<'a> {
    pub(super) name: &'a str,
    pub(super) label: &'a str,
    pub(super) hint: &'a str,
    pub(super) value: &'a str,
    pub(super) input: Input,
}

pub(super) enum Answer {
    Page(Page),
    Other(Response),
}

impl Answer {
    /// Redirects, so that a reload doesn't repeat the change. `url` must have a query.
    pub(super) fn saved(url: &str) -> Self {
        Self::Other(Redirect::to(&format!("{url}&saved")).into_response())
    }

    /// `name` may be any text. The file's name keeps its letters, digits and dots (RFC 6266).
    pub(super) fn file(name: &str, content_type: &str, content: Vec<u8>) -> Self {
        let words = name.split(|sign: char| !sign.is_alphanumeric() && sign != '.');
        let name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
        let ascii = name.replace(|sign: char| !sign.is_ascii(), "_");
        let encoded: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
        let disposition = format!("attachment; filename=\"{ascii}\"; filename*=UTF-8''{encoded}");
        let headers = [(CONTENT_TYPE, content_type), (CONTENT_DISPOSITION, &disposition)];
        Self::Other((headers, content).into_response())
    }
}

impl Visit {
    pub(super) fn require(&self, permission: Permission) -> anyhow::Result<&Self> {
        if !self.person.role.may(permission) {
            return Err(refuse(StatusCode::FORBIDDEN, needs_role(permission)));
        }
        Ok(self)
    }

    /// The number of the page's customer or installation.
    pub(super) fn id(&self) -> Result<i64, Rejection> {
        self.number("id")
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<T, Rejection> {
        self.fields.text(name).parse().map_err(|_| invalid(name, "expected a whole number"))
    }

    pub(super) fn parse<T: FromStr<Err: Display>>(&self, name: &str) -> Result<T, Rejection> {
        self.fields.text(name).parse().map_err(|error| invalid(name, error))
    }

    pub(super) fn has_text(&self, name: &str) -> bool {
        !self.fields.text(name).is_empty()
    }

    pub(super) fn check_consent(&self, name: &str) -> Result<(), Rejection> {
        if self.fields.text(name) == "yes" {
            Ok(())
        } else {
            Err(invalid(name, "select this to go on"))
        }
    }

    /// Where the requested page of a table begins.
    pub(super) fn offset(&self, table: &str) -> i64 {
        Table::requested_cursor(table, &self.fields)
    }

    /// A field with what the person has typed, or else with `initial`.
    pub(super) fn field(&self, name: &str, label: &str, initial: &str, input: Input) -> FormField {
        let value = if self.fields.has(name) { self.fields.text(name) } else { initial };
        FormField::new(name, label, value, input)
    }

    /// A form that is posted to this page, or a note if the person may not use it.
    pub(super) fn form(
        &self,
        permission: Permission,
        hidden: &[(&str, &str)],
        fields: Vec<FormField>,
        submit: &str,
    ) -> Block {
        if !self.person.role.may(permission) {
            return Block::Note(needs_role(permission));
        }
        let hidden = hidden.iter().copied().filter(|(name, _)| *name != NONCE_FIELD);
        let hidden = hidden.chain([(NONCE_FIELD, self.nonce.as_str())]);
        Block::Form(Form {
            action: self.fields.path.clone(),
            token: Some(self.person.csrf_token.clone()),
            hidden: hidden.map(|(name, text)| (name.into(), text.into())).collect(),
            fields,
            submit: submit.to_owned(),
        })
    }

    /// A form that edits stored values of the page's customer or installation. After a rejection, it
    /// keeps only the person's own changes, and names those that a colleague has made meanwhile.
    pub(super) fn edit_form(
        &self,
        permission: Permission,
        fingerprint: &str,
        stored: Vec<StoredField<'_>>,
    ) -> Vec<Block> {
        let mut blocks = Vec::new();
        let mut fields = Vec::new();
        let mut shown_values = Vec::new();
        for StoredField { name, label, hint, value, input } in stored {
            let shown_name = format!("{SHOWN_PREFIX}{name}");
            let shown = self.fields.text(&shown_name);
            let was_sent = self.fields.has(&shown_name);
            // Browsers send line ends as CRLF.
            if was_sent && !shown.lines().eq(value.trim().lines()) {
                let value = join(value.lines().map(escape_unprintable));
                let change = if value.is_empty() {
                    "emptied".into()
                } else {
                    format!("set to “{value}”")
                };
                let text = format!("Meanwhile, “{label}” was {change}.");
                blocks.push(Block::notice(Tone::Warn, text));
            }
            let is_untouched = was_sent && shown.lines().eq(self.fields.text(name).lines());
            let field = if is_untouched {
                FormField::new(name, label, value, input)
            } else {
                self.field(name, label, value, input)
            };
            fields.push(field.with_hint(hint));
            shown_values.push((shown_name, value));
        }
        let mut hidden = vec![("id", self.fields.text("id")), ("fingerprint", fingerprint)];
        hidden.extend(shown_values.iter().map(|(name, value)| (name.as_str(), *value)));
        blocks.push(self.form(permission, &hidden, fields, "Save"));
        blocks
    }

    /// A link to a form, if the person may use it.
    pub(super) fn button(
        &self,
        permission: Permission,
        label: &str,
        url: String,
    ) -> Option<Button> {
        self.person.role.may(permission).then(|| Button::link(label, url))
    }
}

/// What a posted form asks for. Its fields include the secret of the session or link.
pub(super) fn submission(fields: &PageQuery) -> anyhow::Result<Submission> {
    let content = (&fields.path, fields.fields_except(&[]));
    Submission::new(fields.text(NONCE_FIELD), fields.text("fingerprint"), &content)
}

pub(super) fn invalid(field: &str, message: impl Display) -> Rejection {
    RejectionKind::Invalid.of(field, message.to_string())
}

/// The office names the fields of the API. This moves its rejection of `from` to a form's field.
pub(super) fn rename_field(mut error: anyhow::Error, from: &str, to: &str) -> anyhow::Error {
    if let Some(rejection) = error.downcast_mut::<Rejection>()
        && rejection.field.starts_with(from)
    {
        to.clone_into(&mut rejection.field);
    }
    error
}

fn needs_role(permission: Permission) -> String {
    let roles: Vec<&str> = permission.roles().iter().map(|role| role.as_str()).collect();
    format!("This needs the role {}.", roles.join(" or "))
}
