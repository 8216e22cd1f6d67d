//! `#[everlog_testing::test]` and `#[everlog_testing::chaos]`.

use proc_macro2::TokenStream;
use quote::quote;
use syn::meta::ParseNestedMeta;
use syn::parse::Parser as _;
use syn::{ItemFn, LitInt, Signature};

const SEEDS_DEFAULT: u64 = 100;
/// The faults that are injected by default: their names in the attribute, and their variants of
/// `Kind`.
const FAULTS: [(&str, &str); 8] = [
    ("repeat_activity", "RepeatActivity"),
    ("drop_cache", "DropCache"),
    ("delay", "Delay"),
    ("continue_as_new", "ContinueAsNew"),
    ("lose_response", "LoseResponse"),
    ("overlap_activity", "OverlapActivity"),
    ("kill_worker", "KillWorker"),
    ("kill_node", "KillNode"),
];

pub(crate) fn test(options: TokenStream, item: TokenStream) -> syn::Result<TokenStream> {
    let mut nodes = 1;
    let parser = syn::meta::parser(|meta| {
        if !meta.path.is_ident("nodes") {
            return Err(meta.error(
                "unknown option; expected `nodes = 3`. For seeds, use `everlog_testing::chaos`",
            ));
        }
        nodes = node_count(&meta)?;
        Ok(())
    });
    parser.parse2(options)?;

    wrap(item, quote!(test), quote!(#nodes))
}

pub(crate) fn chaos(options: TokenStream, item: TokenStream) -> syn::Result<TokenStream> {
    let mut nodes = 1;
    let mut seeds = SEEDS_DEFAULT;
    let mut chosen = None;
    let mut requested = Vec::new();
    let parser = syn::meta::parser(|meta| {
        if meta.path.is_ident("nodes") {
            nodes = node_count(&meta)?;
        } else if meta.path.is_ident("seeds") {
            seeds = meta.value()?.parse::<LitInt>()?.base10_parse()?;
            if seeds == 0 {
                return Err(meta.error("a test needs at least one seed"));
            }
        } else if meta.path.is_ident("faults") {
            chosen = Some(faults(&meta)?);
        } else if meta.path.is_ident("cancel") {
            requested.push("Cancel");
        } else if meta.path.is_ident("activity_timeout") {
            requested.push("ActivityTimeout");
        } else {
            let expected =
                "`seeds = 100`, `nodes = 3`, `faults(..)`, `cancel` or `activity_timeout`";
            return Err(meta.error(format!("unknown option; expected {expected}")));
        }
        Ok(())
    });
    parser.parse2(options)?;

    let chosen = chosen.unwrap_or_else(|| FAULTS.map(|(_, variant)| variant).to_vec());
    let kinds =
        chosen.into_iter().chain(requested).map(|variant| quote::format_ident!("{variant}"));
    wrap(
        item,
        quote!(chaos),
        quote!(#nodes, #seeds, &[#(::everlog_testing::__private::Kind::#kinds),*]),
    )
}

fn node_count(meta: &ParseNestedMeta<'_>) -> syn::Result<usize> {
    let nodes = meta.value()?.parse::<LitInt>()?.base10_parse()?;
    if ![1, 3, 5].contains(&nodes) {
        return Err(meta.error("a test has 1, 3 or 5 nodes"));
    }
    Ok(nodes)
}

fn faults(meta: &ParseNestedMeta<'_>) -> syn::Result<Vec<&'static str>> {
    let mut variants = Vec::new();
    meta.parse_nested_meta(|fault| {
        let Some((_, variant)) = FAULTS.iter().find(|(name, _)| fault.path.is_ident(name)) else {
            let names = FAULTS.map(|(name, _)| name).join(", ");
            return Err(fault.error(format!("unknown fault; expected one of {names}")));
        };
        variants.push(*variant);
        Ok(())
    })?;
    Ok(variants)
}

/// Turns an `async fn` into a test that passes it to `runner`, after `arguments`.
fn wrap(
    item: TokenStream,
    runner: TokenStream,
    arguments: TokenStream,
) -> syn::Result<TokenStream> {
    let function: ItemFn = syn::parse2(item)?;
    if function.sig.asyncness.is_none() || function.sig.inputs.len() != 1 {
        let message = "a test is an `async fn` with one argument, `env: &Env`";
        return Err(syn::Error::new_spanned(&function.sig, message));
    }

    let ItemFn { attrs: attributes, vis: visibility, sig, block, .. } = &function;
    let Signature { ident: name, inputs, output, .. } = sig;

    Ok(quote! {
        #(#attributes)*
        #[::core::prelude::v1::test]
        #visibility fn #name() {
            async fn #name(#inputs) #output #block
            ::everlog_testing::__private::#runner(#arguments, #name);
        }
    })
}
