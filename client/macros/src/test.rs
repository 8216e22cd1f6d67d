//! `#[everlog_testing::test]`.

use proc_macro2::TokenStream;
use quote::quote;
use syn::parse::Parser as _;
use syn::{Expr, ItemFn, LitInt, Signature};

pub(crate) fn test(options: TokenStream, item: TokenStream) -> syn::Result<TokenStream> {
    let mut nodes = 1_usize;
    let mut seed = None;
    let parser = syn::meta::parser(|meta| {
        if meta.path.is_ident("nodes") {
            nodes = meta.value()?.parse::<LitInt>()?.base10_parse()?;
            if ![1, 3, 5].contains(&nodes) {
                return Err(meta.error("a test has 1, 3 or 5 nodes"));
            }
        } else if meta.path.is_ident("seed") {
            seed = Some(meta.value()?.parse::<Expr>()?);
        } else {
            return Err(meta.error("unknown option; expected `nodes = 3` or `seed = 7`"));
        }
        Ok(())
    });
    parser.parse2(options)?;

    let seed = match seed {
        Some(seed) if nodes == 1 => {
            return Err(syn::Error::new_spanned(
                seed,
                "a seed only selects when leaders are killed; add `nodes = 3`",
            ));
        }
        Some(seed) => quote!(#seed),
        None => quote!(0),
    };

    let function: ItemFn = syn::parse2(item)?;
    if function.sig.asyncness.is_none() || function.sig.inputs.len() != 1 {
        let message = "a test is an `async fn` with one argument, `env: &Env`";
        return Err(syn::Error::new_spanned(&function.sig, message));
    }

    let ItemFn { attrs: attributes, vis: visibility, sig, block } = &function;
    let Signature { ident: name, inputs, output, .. } = sig;

    Ok(quote! {
        #(#attributes)*
        #[::core::prelude::v1::test]
        #visibility fn #name() {
            async fn #name(#inputs) #output #block
            ::everlog_testing::__private::run(#nodes, #seed, #name);
        }
    })
}
