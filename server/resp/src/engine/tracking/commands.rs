//! The commands that control client-side caching.

use super::{Options, Scope, Tracking};
use crate::{
    commands::{integer, keyword},
    engine::client::Client,
    reply::{Error, OK, Reply, Result, SYNTAX, shown},
};
use bytes::Bytes;
use kvorum_api::limits::KEY_BYTES_MAX;
use std::collections::BTreeSet;

const PREFIXES_MAX: usize = 64;

const fn refusal<T>(message: &'static str) -> Result<T> {
    Err(Error::fixed(message))
}

pub async fn tracking(client: &mut Client, args: &[Bytes]) -> Result {
    let mut options = parse_options(&args[3..])?;
    match keyword(&args[2]).as_str() {
        "on" => {}
        "off" => {
            client.tracking = None;
            client.store.is_tracking = false;
            client.store.own_versions = None;
            return Ok(OK);
        }
        _ => return Err(SYNTAX),
    }
    let user = client.store.caller.authorizer()?.id_space();
    match options.redirect {
        Some(id) if !client.store.server.inboxes.exists(id, user) => {
            return refusal("The client ID you want redirect to does not exist");
        }
        None if !client.output.is_resp3 => {
            return refusal("RESP2 cannot carry invalidations: send HELLO 3 first, or add REDIRECT");
        }
        _ => {}
    }
    if let Some(earlier) = &client.tracking {
        check_same_scope(earlier.options.scope, options.scope)?;
        options.prefixes.retain(|prefix| !earlier.options.prefixes.contains(prefix));
        options.prefixes.extend_from_slice(&earlier.options.prefixes);
    }
    check_prefixes(&options.prefixes)?;
    let skips_own = options.skips_own;
    if let Some(tracking) = &mut client.tracking {
        let earlier = std::mem::replace(&mut tracking.options, options);
        if let Err(error) = tracking.authorize(&client.store) {
            tracking.options = earlier;
            return Err(error);
        }
    } else {
        let mut tracking = Tracking::new(&client.store, options);
        tracking.follow(&client.store, client.db).await?;
        client.tracking = Some(tracking);
    }
    client.store.is_tracking = true;
    client.store.own_versions = if skips_own { Some(BTreeSet::new()) } else { None };
    Ok(OK)
}

fn parse_options(arguments: &[Bytes]) -> Result<Options> {
    let mut options = Options::default();
    let mut arguments = arguments.iter();
    let mut is_broadcast = false;
    let mut opts_in = false;
    let mut opts_out = false;
    while let Some(option) = arguments.next() {
        match keyword(option).as_str() {
            "bcast" => is_broadcast = true,
            "optin" => opts_in = true,
            "optout" => opts_out = true,
            "noloop" => options.skips_own = true,
            "prefix" => options.prefixes.push(Bytes::copy_from_slice(arguments.next().ok_or(SYNTAX)?)),
            "redirect" if options.redirect.is_some() => {
                return refusal("A client can only redirect to a single other client");
            }
            "redirect" => options.redirect = Some(integer(arguments.next().ok_or(SYNTAX)?)? as u64),
            _ => return Err(SYNTAX),
        }
    }
    options.scope = match (is_broadcast, opts_in, opts_out) {
        (false, ..) if !options.prefixes.is_empty() => {
            return refusal("PREFIX option requires BCAST mode to be enabled");
        }
        (false, false, false) => Scope::Read,
        (false, true, false) => Scope::OptIn,
        (false, false, true) => Scope::OptOut,
        (false, true, true) => return refusal("You can't specify both OPTIN mode and OPTOUT mode"),
        (true, false, false) => Scope::Broadcast,
        (true, ..) => return refusal("OPTIN and OPTOUT are not compatible with BCAST"),
    };
    if is_broadcast && options.prefixes.is_empty() {
        options.prefixes.push(Bytes::new());
    }
    Ok(options)
}

fn check_same_scope(earlier: Scope, new: Scope) -> Result<()> {
    let switch = match (earlier, new) {
        (Scope::OptIn, Scope::OptOut) | (Scope::OptOut, Scope::OptIn) => "OPTIN/OPTOUT mode",
        _ if (earlier == Scope::Broadcast) != (new == Scope::Broadcast) => "BCAST mode on/off",
        _ => return Ok(()),
    };
    Err(Error::new(format!(
        "You can't switch {switch} before disabling tracking for this client, and then re-enabling it with a different \
         mode."
    )))
}

fn check_prefixes(prefixes: &[Bytes]) -> Result<()> {
    if prefixes.len() > PREFIXES_MAX || prefixes.iter().any(|prefix| prefix.len() > KEY_BYTES_MAX) {
        return refusal(
            "a connection tracks at most 64 prefixes, each no longer than a key: use fewer or shorter ones",
        );
    }
    for (index, prefix) in prefixes.iter().enumerate() {
        if let Some(other) = prefixes[index + 1..].iter().find(|it| it.starts_with(prefix) || prefix.starts_with(it)) {
            return Err(Error::new(format!(
                "Prefix '{}' overlaps with another provided prefix '{}'. Prefixes for a single client must not \
                 overlap.",
                shown(prefix),
                shown(other)
            )));
        }
    }
    Ok(())
}

pub fn caching(client: &mut Client, args: &[Bytes]) -> Result {
    let Some(tracking) = &mut client.tracking else {
        return refusal(
            "CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
        );
    };
    match (keyword(&args[2]).as_str(), tracking.options.scope) {
        ("yes", Scope::OptIn) | ("no", Scope::OptOut) => tracking.caching_commands = 2,
        ("yes", _) => return refusal("CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."),
        ("no", _) => return refusal("CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."),
        _ => return Err(SYNTAX),
    }
    Ok(OK)
}

pub fn getredir(client: &mut Client, _: &[Bytes]) -> Result {
    Ok(Reply::Integer(client.tracking.as_ref().map_or(-1, |tracking| tracking.options.redirect.unwrap_or(0) as i64)))
}

pub fn trackinginfo(client: &mut Client, args: &[Bytes]) -> Result {
    let options = client.tracking.as_ref().map(|tracking| tracking.options.clone()).unwrap_or_default();
    let is_caching = client.tracking.as_ref().is_some_and(|tracking| tracking.caching_commands > 0);
    let flags = [
        (if client.tracking.is_some() { "on" } else { "off" }, true),
        ("bcast", options.scope == Scope::Broadcast),
        ("optin", options.scope == Scope::OptIn),
        ("optout", options.scope == Scope::OptOut),
        (if options.scope == Scope::OptIn { "caching-yes" } else { "caching-no" }, is_caching),
        ("noloop", options.skips_own),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| Reply::text(flag));
    Ok(Reply::map([
        ("flags", Reply::Set(flags.collect())),
        ("redirect", getredir(client, args)?),
        ("prefixes", Reply::Array(options.prefixes.into_iter().map(Reply::Bulk).collect())),
    ]))
}
