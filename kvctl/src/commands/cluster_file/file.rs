//! The form of a cluster file: reads its sections, and checks what needs no cluster. Pure.
//!
//! **Invariant.** No key or value is ignored, and a missing value never widens a grant.

use super::{
    consumers::{self, ConsumerEntry},
    problems::{Problems, suggestion},
    settings::{self, Kind, Setting},
    yaml::{self, Content, Node},
};
use crate::{
    args::{
        consumer_name,
        security::{rate_or_none, size_or_none},
    },
    commands::index::Definition,
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use kvorum_api::limits::{
    ACCESS_LIST_MAX, ACCESS_NAME_BYTES_MAX, CLUSTER_SHARDS_MAX, INDEXES_MAX, KEY_BYTES_MAX, KEYSPACE_NAME_BYTES_MAX,
};
use kvorum_client::{
    auth::{Grant, Permission},
    consumer::ConsumerSpec,
};
use std::{collections::BTreeMap, fmt::Display, str::FromStr};

pub const FILE_BYTES_MAX: usize = 4 << 20;

/// The first line of a dump. A file that begins with it must have [`END_MARK`].
pub const DUMP_HEADER: &str = "# Written by kvctl dump. Keep the last line: it shows that the file is whole.";
pub const END_MARK: &str = "# end of file";

/// The entries of a section by name; `None` if the file leaves the section out.
pub type Section<Entry> = Option<BTreeMap<String, Entry>>;

#[derive(Debug, Default, PartialEq)]
pub struct ClusterFile {
    pub keyspaces: Section<KeyspaceEntry>,
    pub consumers: Section<ConsumerEntry>,
    pub roles: Section<RoleEntry>,
    pub users: Section<UserEntry>,
    pub ending: Ending,
}

/// What the end of a file tells about whether it is whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ending {
    /// It ends with [`END_MARK`], or is enclosed in braces as JSON is.
    Whole,
    #[default]
    LineBreak,
    /// It ends within this line.
    WithinLine(usize),
}

#[derive(Debug, Default, PartialEq)]
pub struct KeyspaceEntry {
    pub line: usize,
    pub settings: Vec<Setting>,
    /// Bytes; 0 is `none`.
    pub quota: Option<u64>,
    pub indexes: Option<IndexList>,
}

#[derive(Debug, Default, PartialEq)]
pub struct IndexList {
    pub line: usize,
    pub definitions: Vec<Definition>,
}

#[derive(Debug, Default, PartialEq)]
pub struct RoleEntry {
    pub line: usize,
    pub grants: Vec<Grant>,
}

#[derive(Debug, Default, PartialEq)]
pub struct UserEntry {
    pub line: usize,
    /// Each with its line.
    pub roles: BTreeMap<String, usize>,
    /// Requests a second; 0 is `none`.
    pub quota: Option<u64>,
}

impl ClusterFile {
    pub fn parse(bytes: &[u8]) -> Result<Self, Problems> {
        let text = yaml::decode(bytes)?;
        let last_line = text.lines().count().max(1);
        let is_marked = text.lines().any(|line| line.trim() == END_MARK);
        if text.starts_with(DUMP_HEADER) && !is_marked {
            let fix = "get the whole file, or remove line 1 if you shortened it on purpose";
            return Err(Problems::one(last_line, format!("the dump is cut off, as \"{END_MARK}\" is missing: {fix}")));
        }
        let mut file = ClusterFile::default();
        if text.trim_end().lines().last() == Some(END_MARK) || text.trim_start().starts_with('{') {
            file.ending = Ending::Whole;
        } else if !text.ends_with('\n') {
            file.ending = Ending::WithinLine(last_line);
        }
        let document = yaml::parse(&text)?.unwrap_or(Node { line: 1, content: Content::Null });
        let mut reader = Reader::default();
        for (key, node) in reader.fields(&document, &["keyspaces", "consumers", "roles", "users"]) {
            match key {
                "keyspaces" => file.keyspaces = Some(reader.section(node, "keyspace", Reader::keyspace)),
                "consumers" => file.consumers = Some(reader.section(node, "consumer", Reader::consumer)),
                "roles" => file.roles = Some(reader.section(node, "role", Reader::role)),
                _ => file.users = Some(reader.section(node, "user", Reader::user)),
            }
        }
        if !reader.problems.is_empty() {
            return Err(reader.problems);
        }
        if file.keyspaces.is_none() && file.consumers.is_none() && file.roles.is_none() && file.users.is_none() {
            let problem = "the file is empty: it needs keyspaces, consumers, roles or users; see `kvctl dump`";
            return Err(Problems::one(1, problem));
        }
        Ok(file)
    }
}

/// Reads nodes, and goes on after a problem.
#[derive(Default)]
struct Reader {
    problems: Problems,
    /// The entry that is being read, as messages begin with it.
    subject: String,
}

impl Reader {
    fn add(&mut self, node: &Node, message: &str) {
        self.problems.add(node.line, format!("{}{message}", self.subject));
    }

    /// The values of a mapping whose keys are among `known`, in which `_` stands for `-`. Null is an empty mapping.
    fn fields<'a>(&mut self, node: &'a Node, known: &[&'static str]) -> Vec<(&'static str, &'a Node)> {
        let mut fields: Vec<(&'static str, &'a Node)> = Vec::new();
        let entries = match &node.content {
            Content::Map(entries) => entries,
            Content::Null => return fields,
            Content::Text(_) | Content::List(_) => {
                let fix = "check the indentation, and that a space follows each colon";
                self.add(node, &format!("write keys with values here, such as \"{}: ...\"; {fix}", known[0]));
                return fields;
            }
        };
        for (key, value) in entries {
            let name = key.replace('_', "-");
            let Some(name) = known.iter().copied().find(|known| *known == name) else {
                self.add(value, &unknown_key(key, known));
                continue;
            };
            match fields.iter().find(|(other, _)| *other == name) {
                Some((_, first)) => self.add(value, &format!("{name} is also in line {}: remove one", first.line)),
                None => fields.push((name, value)),
            }
        }
        fields
    }

    fn section<Entry>(
        &mut self,
        node: &Node,
        kind: &str,
        read: fn(&mut Self, &str, &Node) -> Entry,
    ) -> BTreeMap<String, Entry> {
        let mut section = BTreeMap::new();
        let Content::Map(entries) = &node.content else {
            let fix = "write each as \"NAME:\", indented and without a dash, or leave the section out";
            self.add(node, &format!("{kind}s has no names below it: {fix}"));
            return section;
        };
        // No section can be longer, and checking the entries takes seconds.
        if entries.len() > CLUSTER_SHARDS_MAX {
            self.add(node, &format!("{} {kind}s are more than a cluster holds", entries.len()));
            return section;
        }
        let mut lines = BTreeMap::new();
        for (name, value) in entries {
            self.subject = format!("{kind} {}: ", shown(name));
            if let Some(first) = lines.insert(name, value.line) {
                self.add(value, &format!("it is also in line {first}: join the two"));
            }
            section.insert(name.clone(), read(self, name, value));
        }
        self.subject.clear();
        section
    }

    fn keyspace(&mut self, name: &str, node: &Node) -> KeyspaceEntry {
        self.check_keyspace_name(name, node);
        let mut entry = KeyspaceEntry { line: node.line, ..KeyspaceEntry::default() };
        for (key, value) in self.fields(node, &[settings::names(), vec!["quota", "indexes"]].concat()) {
            if key == "quota" {
                entry.quota = self.parsed(key, value, size_or_none);
            } else if key == "indexes" {
                entry.indexes = Some(self.indexes(value));
            } else if let Some(values) = self.setting(key, value) {
                entry.settings.push(Setting { name: key, line: value.line, values });
            }
        }
        // The parser stops at its first error, so then each setting is tried alone.
        if settings::parse(&entry.settings).is_err() {
            for setting in &entry.settings {
                if let Err(problem) = settings::parse(std::slice::from_ref(setting)) {
                    self.problems.add(setting.line, format!("{}{}: {problem}", self.subject, setting.name));
                }
            }
        }
        entry
    }

    fn indexes(&mut self, node: &Node) -> IndexList {
        let mut definitions: Vec<Definition> = Vec::new();
        if items(node).len() > INDEXES_MAX {
            self.add(node, &format!("indexes: the limit is {INDEXES_MAX}: list fewer"));
            return IndexList { line: node.line, definitions };
        }
        for item in items(node) {
            if matches!(item.content, Content::Map(_)) {
                self.add(item, "indexes: write each as email:text, without a space after the colon");
                continue;
            }
            let Some(index) = self.parsed("indexes", item, Definition::parse) else { continue };
            if definitions.iter().any(|other| other.field == index.field) {
                self.add(item, &format!("indexes: {} is listed twice: keep one", shown(&index.field)));
            }
            definitions.push(index);
        }
        IndexList { line: node.line, definitions }
    }

    /// The values of a setting, as its flag takes them.
    fn setting(&mut self, key: &str, node: &Node) -> Option<Vec<Vec<u8>>> {
        let text = match (settings::kind(key), &node.content) {
            (Kind::List, _) => return Some(items(node).iter().filter_map(|item| self.key(key, item)).collect()),
            _ if key == "keep-together" => return Some(vec![self.key(key, node)?]),
            (Kind::Boolean, _) => self.parsed(key, node, boolean)?.to_string(),
            (_, Content::Text(text)) if key == "schema" => text.clone(),
            (Kind::Count | Kind::Text, _) => self.text(key, node)?.to_owned(),
        };
        Some(vec![text.into_bytes()])
    }

    fn consumer(&mut self, name: &str, node: &Node) -> ConsumerEntry {
        let found_before = self.problems.len();
        let mut spec = ConsumerSpec::new(name, "");
        let mut given = BTreeMap::new();
        for (key, value) in self.fields(node, &consumers::KEYS) {
            given.insert(key, value.line);
            match key {
                "keyspace" => spec.keyspace = self.keyspace_name(key, value).unwrap_or_default(),
                "prefix" => spec.prefix = self.key(key, value).unwrap_or_default().into(),
                "from" => spec.start = self.parsed(key, value, word).unwrap_or_default(),
                "sink" => spec.sink = self.parsed(key, value, consumer_name),
                "dead-letter" => spec.dead_letter = self.keyspace_name(key, value),
                "on-full" => spec.on_full = self.parsed(key, value, word),
                _ => spec.start_paused = self.parsed(key, value, boolean).unwrap_or_default(),
            }
        }
        if self.problems.len() == found_before {
            if spec.keyspace.is_empty() {
                self.add(node, "it has no keyspace: add \"keyspace: NAME\"");
            } else if let Err(error) = spec.validate() {
                self.add(node, &error.to_string().replace("dead_letter", "dead-letter"));
            }
        }
        ConsumerEntry { line: node.line, spec, given }
    }

    fn keyspace_name(&mut self, key: &str, node: &Node) -> Option<String> {
        let name = self.text(key, node)?;
        self.check_keyspace_name(name, node);
        Some(name.to_owned())
    }

    fn role(&mut self, name: &str, node: &Node) -> RoleEntry {
        self.check_name(name, node);
        if name == super::ADMIN_ROLE {
            self.add(node, "it is built in and cannot change: remove it here; users can have it all the same");
        }
        let mut grants = Vec::new();
        for (_, list) in self.fields(node, &["grants"]) {
            for item in items(list) {
                grants.extend(self.grants(item));
            }
        }
        grants.sort_by(super::grant_order);
        grants.dedup();
        if grants.len() > ACCESS_LIST_MAX {
            let fix = "each action counts; spread them over several roles";
            self.add(node, &format!("it has {} grants, and the limit is {ACCESS_LIST_MAX}: {fix}", grants.len()));
        }
        RoleEntry { line: node.line, grants }
    }

    /// One item of a role's list: a grant for each of its actions.
    fn grants(&mut self, node: &Node) -> Vec<Grant> {
        if !matches!(node.content, Content::Map(_)) {
            self.add(node, "write a grant as \"- {actions: [read, write], keyspace: orders}\", or none as []");
            return Vec::new();
        }
        let found_before = self.problems.len();
        let mut actions = Vec::new();
        let mut keyspace = "";
        let mut prefix = Vec::new();
        let mut is_cluster = false;
        for (key, value) in self.fields(node, &["actions", "keyspace", "prefix", "cluster"]) {
            match key {
                "actions" => actions = self.actions(value),
                "prefix" => prefix = self.key(key, value).unwrap_or_default(),
                "cluster" => is_cluster = self.parsed(key, value, boolean).unwrap_or_default(),
                _ => {
                    if let Some(name) = self.text(key, value) {
                        self.check_keyspace_name(name, value);
                        keyspace = name;
                    }
                }
            }
        }
        let problem = if self.problems.len() > found_before {
            return Vec::new();
        } else if actions.is_empty() {
            "the grant has no actions: add \"actions: [read]\""
        } else if is_cluster != keyspace.is_empty() {
            "a grant is on one keyspace or on the cluster: write either \"keyspace: NAME\" or \"cluster: true\""
        } else if is_cluster && !prefix.is_empty() {
            "a prefix is within one keyspace: write \"keyspace: NAME\" in place of cluster"
        } else if actions.contains(&Permission::Admin) && !prefix.is_empty() {
            "admin does not apply to a prefix: write [read, write]"
        } else if actions.contains(&Permission::Monitor) && !is_cluster {
            "monitor applies to the cluster only: give it a grant of its own, with \"cluster: true\""
        } else if actions.contains(&Permission::Backup) && !is_cluster {
            "backup applies to the cluster only: give it a grant of its own, with \"cluster: true\""
        } else {
            return actions.into_iter().map(|action| action.on(keyspace, prefix.clone())).collect();
        };
        self.add(node, problem);
        Vec::new()
    }

    fn actions(&mut self, node: &Node) -> Vec<Permission> {
        let mut actions = Vec::new();
        for (word, item) in self.words("actions", node) {
            match Permission::parse(word) {
                Some(action) if actions.contains(&action) => {}
                Some(action) => actions.push(action),
                None => {
                    let known: Vec<&str> = Permission::ALL.iter().map(|action| action.as_str()).collect();
                    self.add(item, &format!("unknown action {}: {}", shown(word), suggestion(word, &known)));
                }
            }
        }
        actions
    }

    fn user(&mut self, name: &str, node: &Node) -> UserEntry {
        self.check_name(name, node);
        if name == super::CLUSTER_KEY_USER {
            self.add(node, "the name is reserved for the holder of the cluster key: choose another");
        }
        let mut entry = UserEntry { line: node.line, ..UserEntry::default() };
        for (key, value) in self.fields(node, &["roles", "quota"]) {
            if key == "quota" {
                entry.quota = self.parsed(key, value, rate_or_none);
            } else {
                let roles = self.words(key, value).into_iter();
                entry.roles = roles.map(|(role, item)| (role.to_owned(), item.line)).collect();
            }
        }
        entry
    }

    /// A list, or one text with commas as on the command line.
    fn words<'a>(&mut self, key: &str, node: &'a Node) -> Vec<(&'a str, &'a Node)> {
        if let Content::Text(text) = &node.content {
            return text.split(',').map(|word| (word.trim(), node)).collect();
        }
        items(node).iter().filter_map(|item| Some((self.text(key, item)?, item))).collect()
    }

    /// A single value that is not empty.
    fn text<'a>(&mut self, key: &str, node: &'a Node) -> Option<&'a str> {
        let problem = match &node.content {
            Content::Text(text) if !text.is_empty() => return Some(text),
            Content::Text(_) => "is empty: write a value, or leave the key out",
            Content::Null => "has no value: write one, in quotes if it is null or begins with #, or leave the key out",
            Content::List(_) | Content::Map(_) => {
                "takes a single value: check the indentation, or put quotes around brackets and colons"
            }
        };
        self.add(node, &format!("{key} {problem}"));
        None
    }

    fn parsed<T>(&mut self, key: &str, node: &Node, parse: fn(&str) -> Result<T, String>) -> Option<T> {
        let text = self.text(key, node)?;
        parse(text).map_err(|problem| self.add(node, &format!("{key}: {problem}"))).ok()
    }

    /// A key or a prefix: text, or `{b64: …}`.
    fn key(&mut self, key: &str, node: &Node) -> Option<Vec<u8>> {
        let bytes = match &node.content {
            Content::Map(entries) if entries.len() == 1 && entries[0].0 == "b64" => {
                let decode = |text: &str| BASE64_STANDARD.decode(text).map_err(|_| "this is not Base64".to_owned());
                self.parsed(key, &entries[0].1, decode)?
            }
            _ => self.text(key, node)?.as_bytes().to_vec(),
        };
        if bytes.len() > KEY_BYTES_MAX {
            self.add(node, &format!("{key} has {} bytes, and the limit of a key is {KEY_BYTES_MAX}", bytes.len()));
        }
        Some(bytes)
    }

    fn check_keyspace_name(&mut self, name: &str, node: &Node) {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=KEYSPACE_NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
            self.add(node, &format!("the name of a keyspace is 1 to {KEYSPACE_NAME_BYTES_MAX} of a-z, 0-9 and -"));
        }
    }

    /// Checks the name of a role or a user.
    fn check_name(&mut self, name: &str, node: &Node) {
        if !(1..=ACCESS_NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
            self.add(node, &format!("a name is 1 to {ACCESS_NAME_BYTES_MAX} bytes without control characters"));
        }
    }
}

/// The items of a list. Anything else is a list of itself.
fn items(node: &Node) -> &[Node] {
    match &node.content {
        Content::List(items) => items,
        _ => std::slice::from_ref(node),
    }
}

/// A name or key for a message.
fn shown(name: &str) -> String {
    yaml::quoted(&name.chars().take(ACCESS_NAME_BYTES_MAX).collect::<String>())
}

fn unknown_key(key: &str, known: &[&str]) -> String {
    let fix = match key {
        "password" | "token" | "tokens" => {
            "the file holds no secrets; use `kvctl auth user password` or `kvctl auth token create`".to_owned()
        }
        "quotas" => "write \"quota:\" below each keyspace or user".to_owned(),
        _ => suggestion(key, known),
    };
    format!("unknown key {}: {fix}", shown(key))
}

fn word<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse::<T>().map_err(|error| error.to_string())
}

/// The spellings of YAML 1.1, which other tools write.
fn boolean(text: &str) -> Result<bool, String> {
    match text.to_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => Err("write true or false".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "keyspaces:\n  orders:\n    replicas: 3\nroles:\n  shop:\n    grants:\n      - {actions: [read], \
                        keyspace: orders, prefix: é/}\nusers:\n  app:\n    roles: [shop]\n";

    fn problems(text: impl AsRef<[u8]>) -> Vec<String> {
        ClusterFile::parse(text.as_ref()).unwrap_err().lines()
    }

    #[test]
    fn file_saved_on_windows_reads_the_same() {
        let expected = ClusterFile::parse(GOOD.as_bytes()).unwrap();
        let windows = GOOD.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        assert_eq!(problems(&little[2..]), ["line 1: this is not text in UTF-8: save the file as UTF-8"]);
        for bytes in [windows.into_bytes(), marked.into_bytes(), little, big] {
            assert_eq!(ClusterFile::parse(&bytes).unwrap(), expected);
        }
        assert!(problems(b"users:\r\n  ren\xe9: {}\r\n")[0].starts_with("line 2: this is not text"));
        assert!(problems(b"users:\n  a: {}\n\0\0\0")[0].starts_with("line 3: this is not text"));
    }

    #[test]
    fn names_and_values_stay_as_typed() {
        let text = "keyspaces:\n  no: &base {row_cache: off, split-at: [010, 1e3]}\n  010: {<<: *base, protect: Yes}\n  null:\n";
        let keyspaces = ClusterFile::parse(text.as_bytes()).unwrap().keyspaces.unwrap();
        assert_eq!(keyspaces.keys().collect::<Vec<_>>(), ["010", "no", "null"]);
        let values = keyspaces["010"].settings.iter().flat_map(|setting| setting.values.clone());
        assert_eq!(values.map(|it| String::from_utf8(it).unwrap()).collect::<Vec<_>>(), ["true", "off", "010", "1e3"]);
    }

    #[test]
    fn mistakes_are_explained_with_their_line() {
        let grant = "roles:\n  a:\n    grants:\n      - actions: [read]\n        ";
        for (text, line, fix) in [
            ("", 1, "the file is empty"),
            ("keyspace:\n  a: {}\n", 1, "did you mean keyspaces?"),
            ("keyspaces:\n", 1, "has no names below it"),
            ("keyspaces:\n  - name: a\n", 1, "without a dash"),
            ("keyspaces:\n\ta: {}\n", 2, "indent with spaces"),
            ("keyspaces:\n  a:\n    mode:\u{a0}ap\n    replicas: 1\n", 3, "no-break space"),
            ("```yaml\nkeyspaces: {}\n```\n", 1, "Markdown fence"),
            ("// prod\n{\n  \"keyspaces\": {}\n}\n", 1, "a comment begins with #"),
            (&format!("keyspaces:\n{}", "  a:\n".repeat(CLUSTER_SHARDS_MAX + 1)), 1, "more than a cluster holds"),
            ("keyspaces:\n  a: {}\n  a: {}\n", 3, "also in line 2"),
            ("keyspaces:\n  Orders: {}\n", 2, "a-z, 0-9 and -"),
            ("keyspaces:\n  a:\n  replicas: 3\n", 3, "check the indentation"),
            ("keyspaces:\n  a:\n    replcias: 3\n", 3, "did you mean replicas?"),
            ("keyspaces:\n  a:\n    shard-by: range\n    shard_by: range\n", 4, "also in line 3"),
            ("keyspaces:\n  a:\n    replicas: three\n", 3, "write a whole number"),
            ("keyspaces:\n  a:\n    replicas:\n", 3, "has no value"),
            ("keyspaces:\n  a:\n    read-level: fresh\n", 3, "levels are linearizable"),
            ("keyspaces:\n  a:\n    protect: maybe\n", 3, "write true or false"),
            ("keyspaces:\n  a:\n    quota: 10G\n", 3, "unknown unit"),
            ("keyspaces:\n  a:\n    indexes: [email]\n", 3, "such as email:text"),
            ("keyspaces:\n  a:\n    indexes: [email: text]\n", 3, "without a space"),
            ("keyspaces:\n  a:\n    indexes: [a:text, a:i64]\n", 3, "listed twice"),
            ("keyspaces:\n  a: {}\n---\nroles: {}\n", 4, "a second document"),
            ("consumers:\n  a: {}\n", 2, "it has no keyspace"),
            ("consumers:\n  a:\n    keyspace: b\n    from: later\n", 4, "now, begin, initial"),
            ("consumers:\n  a: {keyspace: b, dead-letter: c}\n", 2, "name a sink"),
            ("users:\n  a:\n    password: x\n", 3, "holds no secrets"),
            ("roles:\n  admin: {}\n", 2, "built in"),
            (&format!("{grant}prefix: eu/\n"), 4, "either"),
            (&format!("{grant}keyspace:\n"), 5, "has no value"),
            (&format!("{grant}keyspace: a\n        prefix: #1\n"), 6, "has no value"),
            (&format!("{grant}keyspace: a\n        prefix: \u{201c}eu\u{201d}\n"), 6, "typographic quote"),
            (&format!("{DUMP_HEADER}\nkeyspaces:\n  a: {{}}\n"), 3, "cut off"),
        ] {
            let found = problems(text);
            let is_expected = found[0].starts_with(&format!("line {line}: ")) && found[0].contains(fix);
            assert!(is_expected && found.len() == 1, "{text:?}: {found:?}");
        }
        assert_eq!(problems("keyspaces:\n  a: {replicas: x, leases: x, mod: ap}\nusers: {b: {quota: 0}}\n").len(), 4);
    }

    #[test]
    fn fuzz_damaged_file_is_read_or_names_a_line() {
        bolero::check!().with_iterations(1_000).with_max_len(18).for_each(|input: &[u8]| {
            if let Err(problems) = ClusterFile::parse(&crate::args::fuzz::mutate(GOOD, input)) {
                assert!(problems.lines().iter().all(|line| line.starts_with("line ")));
            }
        });
    }
}
