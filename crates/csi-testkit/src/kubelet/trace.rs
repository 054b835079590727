//! Draws the calls of a kubelet as a Mermaid sequence diagram, which GitHub, GitLab and editors can
//! display.

use std::fmt::Write;

use csi_identity::printable;

use super::event::EventDescription;
use super::{Event, EventKind};

/// Returns a Markdown page that shows the events as a Mermaid sequence diagram.
pub fn trace(events: &[Event]) -> String {
    let mut page = "# Registration with the kubelet\n\n```mermaid\nsequenceDiagram\n".to_owned();
    for participant in ["kubelet", "registrar", "plugin", "API server"] {
        page += &format!("    participant {participant}\n");
    }
    for event in events {
        let EventDescription { name, message, .. } = event.describe();
        let message = escape(&message);
        let callee = match event.kind {
            EventKind::GetInfo(_) | EventKind::Notified { .. } => Some("registrar"),
            EventKind::NodeGetInfo { .. } => Some("plugin"),
            EventKind::Node { .. } | EventKind::CsiNode(_) | EventKind::Deregistered => {
                Some("API server")
            }
            _ => None,
        };
        let _ = match callee {
            Some(callee) => {
                writeln!(page, "    kubelet->>{callee}: {name}\n    {callee}-->>kubelet: {message}")
            }
            None => writeln!(page, "    note over kubelet: {name}: {message}"),
        };
    }
    page + "```\n"
}

/// Escapes a message, so that it stays one line of plain text in Markdown and in Mermaid.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in printable(&text.replace('\n', ",")).chars() {
        match character {
            // A semicolon would end the text.
            ';' => escaped.push(','),
            // These characters would start an entity, HTML, a directive, a formula or code.
            '#' | '&' | '<' | '%' | '$' | '`' => escaped += &format!("#{};", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped
}
