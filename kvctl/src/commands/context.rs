//! `kvctl context`: saves, selects and shows the endpoints and credentials of clusters.

use crate::{
    args::{
        Globals, OutputFormat, is_given,
        security::{Context as Command, Credentials},
    },
    contexts::{Context, Contexts},
    exit::{NotFound, Usage},
    output::{
        Output, escaped,
        table::{or_dash, table},
    },
};
use anyhow::Context as _;
use clap::ArgMatches;
use kvorum_client::{Client, Options};
use serde_json::{Value, json};
use std::{
    fs::File,
    path::{Path, PathBuf},
    process::ExitCode,
};

pub fn run(globals: &Globals, output: &Output, command: Command, matches: &ArgMatches) -> anyhow::Result<ExitCode> {
    let mut file = Contexts::load()?;
    let (name, done) = match command {
        Command::List => return show(output, &file, None),
        Command::Show { name } => {
            let none = || NotFound("no context is current: name one, or run `kvctl context use NAME`".to_owned());
            let name = name.or(file.current.clone()).ok_or_else(none)?;
            file.get(&name)?;
            return show(output, &file, Some(&name));
        }
        Command::Set { name } => {
            update(file.contexts.entry(name.clone()).or_default(), globals, matches)?;
            (name, "saved")
        }
        Command::Use { name } => {
            file.get(&name)?;
            file.current = Some(name.clone());
            (name, "current")
        }
        Command::Remove { name } => {
            file.get(&name)?;
            file.contexts.remove(&name);
            file.current.take_if(|current| *current == name);
            (name, "removed")
        }
    };
    file.save()?;
    match output.format {
        OutputFormat::Json => output.json(&json!({ "context": name, done: true }))?,
        _ => output.line(&format!("context {} is {done}", escaped(name.as_bytes())))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Variables are not saved: they may have been meant for another cluster.
fn update(context: &mut Context, globals: &Globals, matches: &ArgMatches) -> anyhow::Result<()> {
    if is_given(matches, "endpoints") {
        Client::new(globals.endpoints.clone(), Options::default())?;
        context.endpoints.clone_from(&globals.endpoints);
    } else if context.endpoints.is_empty() {
        return Err(Usage("a new context needs its nodes: give --endpoints".to_owned()).into());
    }
    let flags = &globals.credentials;
    let path = |flag, path: &Option<PathBuf>| match path {
        Some(path) if is_given(matches, flag) => absolute(path).map(Some),
        _ => Ok(None),
    };
    let given = Credentials {
        cacert: path("cacert", &flags.cacert)?,
        cert: path("cert", &flags.cert)?,
        key_file: path("key_file", &flags.key_file)?,
        token: if is_given(matches, "token") { flags.token.clone() } else { None },
        token_file: path("token_file", &flags.token_file)?,
        user: if is_given(matches, "user") { flags.user.clone() } else { None },
        password_file: path("password_file", &flags.password_file)?,
    };
    context.credentials = given.or(context.credentials.clone());
    Ok(context.credentials.check()?)
}

/// Links stay, because a mounted secret is renewed by changing their targets.
fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    File::open(path).and_then(|_| std::path::absolute(path)).with_context(|| format!("cannot read {}", path.display()))
}

fn show(output: &Output, file: &Contexts, only: Option<&str>) -> anyhow::Result<ExitCode> {
    let chosen = file.contexts.iter().filter(|(name, _)| only.is_none_or(|only| only == *name));
    let is_current = |name: &String| file.current.as_ref() == Some(name);
    if output.format == OutputFormat::Json {
        let document = |(name, context): (&String, &Context)| {
            let credentials = Credentials { token: None, ..context.credentials.clone() };
            let mut document = json!(credentials);
            document["token"] = json!(context.credentials.token.as_ref().map(|_| "(hidden)"));
            document["name"] = json!(name);
            document["current"] = json!(is_current(name));
            document["endpoints"] = json!(context.endpoints);
            document
        };
        let mut documents: Vec<Value> = chosen.map(document).collect();
        output.json(&if only.is_some() { documents.swap_remove(0) } else { json!({ "contexts": documents }) })?;
    } else {
        let rows = chosen.map(|(name, Context { endpoints, credentials })| {
            let cacert = or_dash(credentials.cacert.as_deref().map(Path::display));
            let current = if is_current(name) { "*" } else { "" };
            [current, name, &endpoints.join(","), &cacert, &identity(credentials)].map(|it| escaped(it.as_bytes()))
        });
        output.line(&table(["CURRENT", "NAME", "ENDPOINTS", "CA", "IDENTITY"], rows))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn identity(credentials: &Credentials) -> String {
    match credentials {
        Credentials { token: Some(_), .. } => "token".to_owned(),
        Credentials { token_file: Some(path), .. } => format!("token in {}", path.display()),
        Credentials { user: Some(user), .. } => format!("password of {user}"),
        Credentials { cert: Some(path), .. } => format!("certificate {}", path.display()),
        _ => "-".to_owned(),
    }
}
