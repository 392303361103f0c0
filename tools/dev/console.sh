# The browser test of the web console, for `./dev`, which sources this file.

readonly PLAYWRIGHT_VERSION=1.66.1

# [DIRECTORY]: where the screenshots go.
test_console() {
  have npm || die "this needs Node.js 26 or later, with npm"
  local chromium=${KVORUM_TEST_CHROMIUM:-$(command -v chromium chromium-browser google-chrome | head -n 1 || true)}
  [[ -n "$chromium" ]] || die "this needs Chromium: apt-get install chromium, or set KVORUM_TEST_CHROMIUM"
  prepare
  local tools="$CARGO_TARGET_DIR/playwright-$PLAYWRIGHT_VERSION" screenshots=${1:-$CARGO_TARGET_DIR/console-screenshots}
  if [[ ! -d "$tools/node_modules/playwright-core" ]]; then
    say "installing Playwright, without a browser of its own"
    npm install --silent --no-audit --no-fund --no-update-notifier --ignore-scripts --prefix "$tools" \
      "playwright-core@$PLAYWRIGHT_VERSION" || die "npm could not install playwright-core"
  fi
  mkdir -p "$screenshots"
  screenshots=$(cd "$screenshots" && pwd -P)
  KVORUM_TEST_CHROMIUM=$chromium KVORUM_TEST_SCREENSHOTS=$screenshots NODE_PATH="$tools/node_modules" \
    cargo test --locked "${BUILD[@]}" --test integration http::console:: -- --include-ignored --nocapture
  say "the screenshots are in $screenshots"
}
