<?php
// The test hosts have no internet, so WordPress must not wait for update checks or mail.
add_filter('pre_http_request', fn() => new WP_Error('offline', 'There is no internet.'));
add_filter('pre_wp_mail', '__return_false');
