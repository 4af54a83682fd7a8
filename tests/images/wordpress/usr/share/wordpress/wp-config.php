<?php
// Reads the variables of the official image, which also believes X-Forwarded-Proto.
foreach (['DB_HOST', 'DB_NAME', 'DB_USER'] as $name) {
    define($name, getenv("WORDPRESS_$name"));
}
define('DB_PASSWORD', trim(file_get_contents(getenv('WORDPRESS_DB_PASSWORD_FILE'))));
define('DB_CHARSET', 'utf8mb4');
$table_prefix = 'wp_';
if (($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') === 'https') {
    $_SERVER['HTTPS'] = 'on';
}
require_once ABSPATH . 'wp-settings.php';
